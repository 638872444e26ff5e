"""The TLS side of a channel's connections: loads the certificates, checks the server, and reloads changed files."""

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast, final
from weakref import WeakValueDictionary

from kvstore.rpc.address import host_of
from kvstore.rpc.client.session import ClientSession
from kvstore.rpc.live_tls import RELOAD_SECONDS, LiveTls
from kvstore.rpc.tls import ChannelTls

# How long to wait for the server's TLS close_notify when closing. A short wait is enough: our GOAWAY has already been
# sent, and gRPC servers never send close_notify.
TLS_END_SECONDS: Final = 1.0

# By the ids of the event loop and of the settings. A client opens some channels late, when its files may be gone.
_loaded: Final[WeakValueDictionary[tuple[int, int], LiveTls]] = WeakValueDictionary()


@final
class DialerTls:
    def __init__(self, settings: ChannelTls, is_in_use: Callable[[], bool]) -> None:
        """The files are checked for changes for as long as `is_in_use` returns True."""
        self._settings = settings
        self._is_in_use = is_in_use
        self._loop = asyncio.get_running_loop()
        self._live_tls: LiveTls | None = None  # loaded at the first connection attempt
        self._reload_timer: asyncio.TimerHandle | None = None

    def prepare_attempt(self, address: str) -> dict[str, Any]:
        """Load the files, and return the TLS arguments of `loop.create_connection`. Raises ConnectionError."""
        return {
            "ssl": self._load_tls(self._settings).context.current,
            "server_hostname": self._settings.server_name or host_of(address),
            "ssl_shutdown_timeout": TLS_END_SECONDS,
        }

    def admit_server(self, session: ClientSession) -> None:
        """Check the result of the TLS handshake, and watch the server's certificate. Raises ConnectionError."""
        live_tls = self._live_tls
        assert live_tls is not None  # loaded by `prepare_attempt`
        assert session.transport is not None
        ssl_object = cast(ssl.SSLObject, session.transport.get_extra_info("ssl_object"))
        if ssl_object.selected_alpn_protocol() != "h2":
            session.abort("no HTTP/2")
            raise ConnectionError("the server did not negotiate HTTP/2 (ALPN h2)")

        refusal = live_tls.admission.refusal(session.transport)
        if refusal:
            session.abort(refusal)
            raise ConnectionError(f"refused the server: {refusal}")

        live_tls.admission.watch(session.transport)
        if self._reload_timer is None:
            self._reload_timer = self._loop.call_later(RELOAD_SECONDS, self._reload_tls, live_tls)

    def explain_refusal(self) -> str:
        """Return a hint for a connection that the server has closed. Python's servers send no alert with the reason."""
        file = self._settings.cert_file
        if file is None:
            return "; no client certificate was given, and the port may require one"
        return f"; the member may have refused the certificate {file}, such as for its expiry; its log says why"

    def close(self) -> None:
        if self._reload_timer is not None:
            self._reload_timer.cancel()

    def _load_tls(self, tls: ChannelTls) -> LiveTls:
        """Read the TLS files for a connection attempt. If they have become unusable, keep the last good ones."""
        key = (id(self._loop), id(tls))
        self._live_tls = _loaded.get(key)
        if self._live_tls is None:
            try:
                self._live_tls = _loaded[key] = LiveTls(tls)
            except (OSError, ValueError) as error:
                raise ConnectionError(tls.load_problem(error)) from None
        else:
            with suppress(OSError, ValueError):
                self._live_tls.load()  # reload even if no file has changed, since the system's CAs may have changed
        return self._live_tls

    def _reload_tls(self, live_tls: LiveTls) -> None:
        """Reload changed files. `live_tls.admission` then closes the watched connections that it no longer trusts."""
        self._reload_timer = None
        if self._is_in_use():
            self._reload_timer = self._loop.call_later(RELOAD_SECONDS, self._reload_tls, live_tls)
        with suppress(OSError, ValueError):
            live_tls.load_if_changed()
