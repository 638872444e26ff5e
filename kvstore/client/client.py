"""The asyncio client.

    async with Client(["127.0.0.1:2379", "127.0.0.1:2479"]) as client:
        await client.put("config/color", "green")
        print((await client.get("config/color")).value)
        async with client.watch("config/", prefix=True) as watch:
            async for response in watch: ...

`Client` owns the connections. Its methods come from one mixin for each subject, and no mixin inherits from another.

When a member fails, a call is retried on another member (calls/attempts.py). A write carries an idempotency key, so
that it is still applied only once (calls/keyed_write.py). A watch resumes after the last revision that it delivered.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self, overload

from kvstore import rpc
from kvstore.client.calls import Calls
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.membership import Membership
from kvstore.client.cluster import ClusterCalls
from kvstore.client.fixed_settings import FixedSettings
from kvstore.client.history import HistoryCalls
from kvstore.client.history.erasure import ErasureCalls
from kvstore.client.kv import DIAL_TIMEOUT_SECONDS, TIMEOUT_SECONDS, KeysAndLeases
from kvstore.client.lease_hub import LeaseHub
from kvstore.client.quotas import QuotaCalls
from kvstore.client.recipes import RecipeCalls
from kvstore.client.settings import ConnectionSettings, resolve_settings
from kvstore.client.topics import TopicCalls
from kvstore.client.topics.subscribing import SubscriptionCalls
from kvstore.client.types import Bytes, to_bytes
from kvstore.client.view import View
from kvstore.client.watch_hub import WatchHub

if TYPE_CHECKING:
    from kvstore.client.auth import AuthCalls
    from kvstore.client.sync.direct_gets import DirectGets
    from kvstore.client.tasks import TaskCalls

# A connection is probed after this much silence. A broken connection must be replaced well within 10 seconds, which is
# the default TTL of a lock's lease.
PROBE_MS: Final = 1000
# The maximum number of connections of one channel. A proxy allows about 100 concurrent calls on a connection, and some
# calls stay open for a long time.
CONNECTIONS_MAX: Final = 64


class Client(
    KeysAndLeases,  # `KeyCalls`: get, put, delete, txn, watch...; `LeaseCalls`: lease_grant, lease_keep_alive...
    RecipeCalls,  # session, lock, election
    HistoryCalls,  # history, state_at, diff, follow, history_retention...
    ErasureCalls,  # erase_history, erasures
    QuotaCalls,  # quotas, set_prefix_quota, set_user_quota, set_topic_limits...
    TopicCalls,  # publish, topics, append
    SubscriptionCalls,  # subscribe, consume, set_subscription, dead_letters
    ClusterCalls,  # member_list, member_add, status, snapshot, backup, alarms...
    FixedSettings,
):
    """An asyncio client for kvstore or etcd. Use it as an async context manager, on one event loop.

    A failed call raises a `ClientError`: `Unavailable` if no member responds in time, or another subclass from
    `kvstore.client.errors` if the request is rejected.

    endpoints: the members' addresses ("host:port", "http://host:port", "https://host:port" or "unix://PATH"), as a list
        or a comma-separated string. A malformed address raises `ValueError` on first use. Or one URL, such as
        "kvstore://USER:PASSWORD@HOST:PORT,HOST:PORT". The default is the variable KVSTORE_URL, or "127.0.0.1:2379".
    timeout: the deadline of a call in seconds, including all retries. A method's own `timeout` overrides it.
    dial_timeout: the seconds after which a call that has not been sent fails if it cannot connect to any member.
    tls: the CA to trust and the client certificate to present. It applies to https:// endpoints and to endpoints
        without a scheme.
    user, password: the credentials, if the cluster has authentication enabled. They override those of a URL.
    token_file: instead of a user, a file with a token of the cluster's OpenID Connect issuer. It may be replaced at any
        time. The default is the URL's parameter `token-file`, or else the variable KVSTORE_TOKEN_FILE.
    make_channel: a function that returns a channel with the `grpc.aio` interface for an endpoint. `tls` does not apply
        to such channels. It is called again for lease renewals and for workers' streams, which need connections of
        their own.
    retry_writes: give each write an idempotency key and retry it until the deadline, if the cluster supports that. If
        False, a put, delete or transaction of the program is sent only once, as it is to etcd.

    With `retry_writes=False`, the writes that are idempotent by themselves, such as a message with an `id`, and those
    of locks, subscribers and workflows still get a key, and are retried after an unknown outcome. A call never changes
    its key after an unknown outcome. After `IdempotencyKeyExpired`, workers, consumers, subscribers and locks make a
    new call, since a fencing token or a comparison guards their writes. A write whose key the cluster may ignore never
    goes to two members at once. If it is idempotent by itself, it is retried after a failure or half of the remaining
    time.

    A *small read*, which the next member gets too after a short silence, is a `get` or `ttl` of one key, a `get` with
    `limit=1`, or a read of one task. An attempt at any other read gets half of the remaining time, since a large read
    may be slow on a healthy member. A wait for a task gets all of it.

    At most 1,000 calls are in flight. A call whose turn has not come after nine tenths of its timeout is never sent. At
    its deadline it raises `DeadlineExceeded` without `outcome_unknown`, so it is safe to repeat. Lease renewals, waits
    for tasks, streams, and reads with an `endpoint` neither wait nor count. A call stops counting once a rate limit has
    made it wait.

    The client opens each of its three connections to a member on first use, and logs in on whichever needs a token. The
    channels of a `make_channel` that uses grpcio share one connection unless they set "grpc.use_local_subchannel_pool".
    If a proxy's limit of concurrent streams is reached, as by many calls that wait for results, the client opens
    further connections, up to 64. grpcio queues the calls instead.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        timeout: float = TIMEOUT_SECONDS,
        dial_timeout: float = DIAL_TIMEOUT_SECONDS,
        tls: rpc.ChannelTls | None = None,
        user: str = "",
        password: str = "",
        token_file: str | Path | None = None,
        make_channel: Callable[[str], Any] | None = None,
        retry_writes: bool = True,
    ) -> None:
        settings = resolve_settings(endpoints, tls, user, password, token_file)
        channel_factory = make_channel or _default_channel_factory(settings.tls)
        self._pool = EndpointPool(settings.endpoints, channel_factory, settings.credentials())
        self._calls = Calls(self._pool, timeout, dial_timeout, retry_writes)
        self._membership = Membership(self._pool, has_tls=settings.tls is not None)
        self._watches = WatchHub(self._pool, dial_timeout)
        self._views: set[View[Any]] = set()
        self._leases = LeaseHub(self._pool, dial_timeout)
        self._direct_gets: DirectGets | None = None  # set by the blocking client

        # `_connect_again` creates a second client for another event loop. If the program supplies its own channels,
        # there is no second client and membership changes are not followed, because those channels may be tied to one
        # loop and to certain endpoints.
        self._connect_again: Callable[[], Client] | None = None
        if make_channel is None:
            self._connect_again = partial(_second_client, settings, self._membership)
            self._pool.connections.notify_on_connect(self._membership.schedule_poll)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all watches, views and connections, and stop renewing leases. `async with` calls this on exit."""
        self._pool.is_closed = True
        self._membership.close()
        while self._views:
            await self._views.pop().close()
        await self._watches.close()
        await self._leases.close()
        await self._pool.connections.close()

    @overload
    def view(self, prefix: Bytes) -> View[Mapping[str, bytes]]: ...
    @overload
    def view[T](self, prefix: Bytes, model: type[T]) -> View[T]: ...
    def view(self, prefix: Bytes, model: Any = None) -> View[Any]:
        """Keep the keys of a prefix in memory, always at one revision. Enter the view with `async with`.

        prefix: the prefix. The view's `value` is a read-only mapping from the rest of each key, as text, to its bytes.
        model: a dataclass or a pydantic model, of which `value` is then an instance. Both need pydantic 2.

        Entering raises if the keys cannot be read or watched, or `InvalidValue`. After that, it outlasts every failure.
        """
        return View(self, to_bytes(prefix), model, self._views)

    @cached_property
    def auth(self) -> AuthCalls:
        """The calls that manage users, roles and permissions."""
        from kvstore.client.auth import AuthCalls

        return AuthCalls(self._calls, self._pool.credentials)

    @cached_property
    def tasks(self) -> TaskCalls:
        """The low-level calls for tasks, queues, schedules and consumer groups. See also `kvstore.tasks`."""
        from kvstore.client.tasks import TaskCalls

        return TaskCalls(self._calls, self._pool)


def _default_channel_factory(tls: rpc.ChannelTls | None) -> Callable[[str], Any]:
    transport = None
    if tls is not None and not tls.verify:
        transport = "native"  # grpcio cannot skip the verification of certificates
    options = rpc.ChannelOptions(tls=tls, probe_ms=PROBE_MS, connections_max=CONNECTIONS_MAX)
    return partial(rpc.make_channel, options=options, implementation=transport)


def _second_client(settings: ConnectionSettings, membership: Membership) -> Client:
    client = Client(
        settings.endpoints,
        tls=settings.tls,
        user=settings.user,
        password=settings.password,
        token_file=settings.token_file,
    )
    client._membership.copy_from(membership)
    return client
