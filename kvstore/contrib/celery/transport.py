"""The class through which Kombu opens connections and channels."""

from typing import Any

from amqp.exceptions import RecoverableConnectionError
from kombu.transport import base

from kvstore.common.client_urls import parse_endpoints
from kvstore.contrib.celery import urls
from kvstore.contrib.celery.channel import Channel
from kvstore.contrib.celery.connection import Connection
from kvstore.contrib.celery.exchanges import EXCHANGE_TYPES
from kvstore.contrib.celery.options import Options
from kvstore.version import VERSION


class Transport(base.Transport):  # type: ignore[misc]
    """Kombu's transport for kvstore. Name it in Celery's setting `broker_transport`."""

    driver_type = "kvstore"
    driver_name = "kvstore"
    can_parse_url = True
    implements = base.Transport.implements.extend(asynchronous=True, exchange_type=EXCHANGE_TYPES)
    recoverable_connection_errors = (RecoverableConnectionError,)

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        if client.alt:  # Kombu's failover URLs; `client` is Kombu's own `Connection`
            raise ValueError("broker_url must be one URL that lists the members, as in kvstore://HOST:PORT,HOST:PORT")
        if client.ssl:
            raise ValueError("broker_use_ssl does not apply to kvstore; use kvstores://HOST:PORT?cacert=PATH")
        login = parse_endpoints(urls.check_url(client.hostname, "broker_url"))
        if login.user:  # `inspect stats` and Flower show the host name, and hide only the field `password`
            client.hostname = urls.without_login(client.hostname)
            client.userid = login.user
            client.password = login.password
        self._url = urls.with_login(client.hostname, client.userid, client.password)
        self._options = Options.of(client.transport_options)

    def driver_version(self) -> str:
        return VERSION

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return self._url if include_password else urls.masked(self._url, mask)

    def establish_connection(self) -> Connection:
        connection = Connection(self.client, self._url, self._options)
        prefix = self._options.key_prefix
        # Health checks rely on connecting, so it must fail unless the cluster serves this user.
        connection.write(f"read the keys under {prefix!r}", lambda client: client.get(prefix))
        return connection

    def close_connection(self, connection: Connection) -> None:
        connection.close()

    def verify_connection(self, connection: Connection) -> bool:
        return not connection.is_inherited

    def create_channel(self, connection: Connection) -> Channel:
        return Channel(connection)

    def drain_events(self, connection: Connection, timeout: float | None = None) -> None:
        connection.drain_events(timeout)

    def register_with_event_loop(self, connection: Connection, loop: Any) -> None:
        connection.attach(loop)

    def unregister_from_event_loop(self, connection: Connection, loop: Any) -> None:
        connection.detach()
