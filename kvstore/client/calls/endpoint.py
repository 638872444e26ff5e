"""The connections to one member, and the login on them.

A request is passed to a channel only after the channel has connected. This makes write failover safe: if the channel
never became READY, the request was never sent. After that, only a response reveals the outcome.

A channel comes either from kvstore's own gRPC client, in which case it is called *native*, or from grpcio. Both raise
grpcio's error class. `rpc_error()` returns that class, so that the slow import of grpcio can wait until a call fails.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, cast, final

from kvstore.client.calls.ancestry import Ancestry
from kvstore.client.calls.credentials import Credentials, TokenChannel
from kvstore.client.calls.failover.balancer import Balancer
from kvstore.client.calls.failover.budget import HedgeBudget
from kvstore.client.calls.failover.hangs import HangDetector
from kvstore.client.calls.statuses import error_of, not_connected, rpc_error, to_client_error
from kvstore.client.errors import ClientError, DeadlineExceeded, NotConnected, Unavailable, Unimplemented
from kvstore.common.urls import is_secure
from kvstore.errors import AUTH_OLD_REVISION, USER_EMPTY, Code, KvError
from kvstore.pb import history_pb2_grpc, keys_pb2_grpc, peer_pb2_grpc, quota_pb2_grpc, rpc_pb2_grpc, tasks_pb2_grpc
from kvstore.pb.peer_pb2 import FeaturesRequest, FeaturesResponse
from kvstore.pb.rpc_pb2 import StatusRequest
from kvstore.rpc.client.connectivity import State

if TYPE_CHECKING:
    from grpc.aio import Channel


LOGIN_SECONDS: Final = 5.0  # password hashing is slow on purpose, and the token goes through the Raft log
REPEATS_WITHOUT_LOGIN_MAX: Final = 5  # of a call whose certificate the member may have ignored
# Each change in a series, as `kvctl team set` makes, can overtake one try of a call with a certificate. There is a
# limit because a program's own channel may carry an outdated token, which no repeat renews.
ROLE_CHANGES_MAX: Final = 100
REFUSAL_SECONDS: Final = 0.05  # the timeout of the call that finds out why a channel is failing
_READY: Final = State.READY  # a constant, because looking up a member of an enum is slow


class SetupTimeout(NotConnected):
    """A member has not responded in time to a login, or to the query for its origin."""


@final
class Link:
    """One connection of a channel. What a member has reported over it holds only while it is open."""

    def __init__(self) -> None:
        self.is_redialled = False
        self.session: Any = None  # the HTTP/2 connection, if the channel is native
        self.level = 0  # the feature level that the member has reported
        self.origin = 0  # the origin that the member has reported (ancestry.py)

    @property
    def is_open(self) -> bool:
        session = self.session
        return not self.is_redialled and (session is None or not (session.is_draining or session.is_closed))


class Connection:
    """A channel to one member, which is made on first use."""

    def __init__(
        self,
        url: str,
        make_channel: Callable[[str], Any],
        credentials: Credentials | None,
        on_connect: Callable[[], object],
        balancer: Balancer,
        ancestry: Ancestry,
    ) -> None:
        self.url = url
        self.balancer = balancer  # finds out whether the URL is a load balancer
        self._make_channel = make_channel
        self._credentials = credentials
        self._on_connect = on_connect
        self._ancestry = ancestry
        self._origin_query = asyncio.Lock()  # concurrent calls share one query
        self._is_closed = False
        self.link = Link()

    @cached_property
    def channel(self) -> Channel:
        channel = self._make_channel(self.url)
        if self._credentials is not None:
            channel = TokenChannel(channel, self._credentials)
        return cast("Channel", channel)

    @cached_property
    def _native_channel(self) -> Any:
        """The channel if it is native, or else None. A native channel reports its state without importing grpc."""
        return self.channel if hasattr(self.channel, "try_to_connect") else None

    # The stubs of the services

    @cached_property
    def kv(self) -> rpc_pb2_grpc.KVAsyncStub:
        return rpc_pb2_grpc.KVStub(self.channel)

    @cached_property
    def keys(self) -> keys_pb2_grpc.KeysAsyncStub:
        return keys_pb2_grpc.KeysStub(self.channel)

    @cached_property
    def watch(self) -> rpc_pb2_grpc.WatchAsyncStub:
        return rpc_pb2_grpc.WatchStub(self.channel)

    @cached_property
    def lease(self) -> rpc_pb2_grpc.LeaseAsyncStub:
        return rpc_pb2_grpc.LeaseStub(self.channel)

    @cached_property
    def cluster(self) -> rpc_pb2_grpc.ClusterAsyncStub:
        return rpc_pb2_grpc.ClusterStub(self.channel)

    @cached_property
    def maintenance(self) -> rpc_pb2_grpc.MaintenanceAsyncStub:
        return rpc_pb2_grpc.MaintenanceStub(self.channel)

    @cached_property
    def auth(self) -> rpc_pb2_grpc.AuthAsyncStub:
        return rpc_pb2_grpc.AuthStub(self.channel)

    @cached_property
    def history(self) -> history_pb2_grpc.HistoryAsyncStub:
        return history_pb2_grpc.HistoryStub(self.channel)

    @cached_property
    def tasks(self) -> tasks_pb2_grpc.TasksAsyncStub:
        return tasks_pb2_grpc.TasksStub(self.channel)

    @cached_property
    def quotas(self) -> quota_pb2_grpc.QuotasAsyncStub:
        return quota_pb2_grpc.QuotasStub(self.channel)

    @cached_property
    def peers(self) -> peer_pb2_grpc.PeersAsyncStub:
        return peer_pb2_grpc.PeersStub(self.channel)

    @cached_property
    def _anonymous_peers(self) -> peer_pb2_grpc.PeersAsyncStub:
        """A stub that sends no token, for a server that may be a stranger."""
        channel: Any = self.channel
        plain: Channel = channel.channel if isinstance(channel, TokenChannel) else channel
        return peer_pb2_grpc.PeersStub(plain)

    # Connecting and logging in

    @property
    def is_ready(self) -> bool:
        """Whether the channel is connected to the right cluster and logged in, so that `connect` can be skipped."""
        if self._credentials is not None and not self._credentials.is_done:
            return False
        origin = self._ancestry.origin
        if not origin:
            return self.is_connected
        link = self.link  # `_is_related` is inlined, and an open native session proves the connection
        return link.origin == origin and link.is_open and (link.session is not None or self.is_connected)

    @property
    def is_connected(self) -> bool:
        native = self._native_channel
        return self.channel.get_state().name == "READY" if native is None else native.state is _READY

    @property
    def _is_related(self) -> bool:
        """Whether the present connection is known to reach the client's cluster, or the client accepts any."""
        origin = self._ancestry.origin
        return not origin or (self.link.origin == origin and self.link.is_open)

    @property
    def _has_channel(self) -> bool:
        return "channel" in self.__dict__  # `cached_property` stores it there

    async def connect(self, timeout: float, login_timeout: float = LOGIN_SECONDS) -> None:
        """Make the connection ready for a call: dial, and log in."""
        self._on_connect()
        await self.dial(timeout)
        await self.log_in(login_timeout)

    async def dial(self, timeout: float) -> None:
        """Wait until the channel is connected to the right cluster. Raises NotConnected if that fails or is slow."""
        if not self.is_connected:
            await self._open(timeout)
        if not self._is_related:
            await self._check_origin(timeout)

    async def _open(self, timeout: float) -> None:
        if self._is_closed:
            raise NotConnected(f"cannot connect to {self.url}")

        self.balancer.reconnecting()
        self._end_link()
        try:
            async with asyncio.timeout(timeout):
                state = await self._settled_state()
        except TimeoutError:
            raise NotConnected(f"no connection to {self.url} within {timeout:.1f} s") from None
        if state != "READY":
            raise await self._explain_failure(state)

    async def _check_origin(self, timeout: float) -> None:
        query = partial(self.query_features, FeaturesRequest(local=True), timeout, self._anonymous_peers)
        try:
            async with asyncio.timeout(timeout), self._origin_query:
                if not self._is_related:
                    await self.balancer.send_query(query)
        except TimeoutError:
            raise SetupTimeout(f"no response from {self.url} within {timeout:.1f} s") from None
        except rpc_error() as failure:
            error = to_client_error(failure, self.url, mutation=False)
            if isinstance(error, Unimplemented):
                self._ancestry.check(FeaturesResponse(), self.url)
            kind = SetupTimeout if isinstance(error, DeadlineExceeded) else NotConnected
            raise kind(f"cannot tell which cluster is at {self.url}: {error.message}") from None

    def _end_link(self) -> None:
        self.link.is_redialled = True
        self.link = Link()

    async def _settled_state(self) -> str:
        """Try to connect, and return the channel's state: "READY", "TRANSIENT_FAILURE" or "SHUTDOWN"."""
        if self._native_channel is not None:
            await self._native_channel.try_to_connect()
            if self.is_connected:
                return "READY"

        while True:
            state = self.channel.get_state(try_to_connect=True)
            if state.name not in ("IDLE", "CONNECTING"):
                return state.name
            await self.channel.wait_for_state_change(state)

    async def _explain_failure(self, state: str) -> NotConnected:
        """Return an error that says why the channel cannot connect.

        A channel reveals the cause only in the error of a call. So make a harmless call, which fails without being
        sent.
        """
        if state == "TRANSIENT_FAILURE":
            try:
                await self.maintenance.Status(StatusRequest(), timeout=REFUSAL_SECONDS)
            except rpc_error() as failure:
                if error_of(failure).code is Code.UNAVAILABLE:
                    return not_connected(self.url, failure.details() or "")
        return NotConnected(f"cannot connect to {self.url}")

    async def query_features(
        self, request: FeaturesRequest, timeout: float, stub: Any = None
    ) -> tuple[FeaturesResponse, Link]:
        """Return the cluster's features, and the connection that has carried them. Raises UnrelatedCluster."""
        link = self.link
        rpc: Any = (stub or self.peers).Features
        if hasattr(rpc, "begin"):
            stream = rpc.begin(request, timeout, timeout, None, "")
            try:
                features = await rpc.call_of(stream)
            finally:  # a refusal describes the server too
                if stream.session is not None and stream.session is not self.link.session:
                    self._end_link()
                    self.link.session = stream.session
            link = self.link
        else:  # grpcio hides its connections, so only `dial` notices a new one
            features = await rpc(request, timeout=timeout)

        link.origin = features.origin
        self._ancestry.check(features, self.url)
        link.level = features.level
        return features, link

    async def query_cluster_id(self, timeout: float, *, needs_quorum: bool = False) -> int:
        """Return the id of the server's cluster, or 0 if it reports none. This sends no token, and pins nothing."""
        try:
            features = await self._anonymous_peers.Features(FeaturesRequest(linearizable=needs_quorum), timeout=timeout)
        except rpc_error():
            return 0
        return features.header.cluster_id

    async def log_in(self, timeout: float = LOGIN_SECONDS) -> None:
        """Log in if that is needed. Raises NotConnected if the member is unavailable, or the error of a refusal."""
        if self._credentials is None:
            return
        try:
            await self._credentials.log_in(self.channel, timeout, self.balancer.send_query)
        except TimeoutError:
            raise SetupTimeout(f"cannot log in at {self.url} within {timeout:.1f} s") from None
        except rpc_error() as failure:
            error = to_client_error(failure, self.url, mutation=False)
            # Only the login was sent, so it may be tried again. A member gives up on it if roles keep changing.
            if isinstance(error, Unavailable) or error_of(failure) == AUTH_OLD_REVISION:
                raise NotConnected(f"cannot log in at {self.url}: {error.message}") from None
            raise error from None

    def discard_token_if_rejected(self, error: ClientError | KvError) -> bool:
        """Return whether the token was rejected. If so, the next `connect` fetches a new one."""
        if self._credentials is None:
            return False
        return self._credentials.refused(KvError(error.code, error.message))

    async def call_with_login[T](
        self, call: Callable[[], Awaitable[T]], timeout: float, sent: Awaitable[T] | None = None
    ) -> T:
        """Make a call, or await `sent` if the call has already been sent. If the token is rejected, log in and retry.

        Any change to a user or role invalidates all JWTs. If that is why the token was rejected, keep logging in and
        retrying until the timeout. Such a change also fails some calls that it overlaps with, even without a token.
        """
        deadline = _now() + timeout
        repeats = 0
        while True:
            try:
                return await (call() if sent is None or repeats else sent)
            except rpc_error() as failure:
                error = error_of(failure)
                have_roles_changed = error == AUTH_OLD_REVISION
                if self._credentials is not None and self._credentials.refused(error):
                    may_repeat = have_roles_changed or repeats < self._credentials.renewals_max
                elif have_roles_changed:
                    may_repeat = repeats < ROLE_CHANGES_MAX
                else:
                    # A member ignores a certificate while authentication is off, which may have ended during the call.
                    may_be_ignored = error == USER_EMPTY and is_secure(self.url)
                    may_repeat = may_be_ignored and repeats < REPEATS_WITHOUT_LOGIN_MAX
                if not may_repeat:
                    raise
                if have_roles_changed and _now() >= deadline:
                    raise DeadlineExceeded(f"users or roles kept changing during a call to {self.url}") from None
            repeats += 1
            await self.connect(timeout, timeout)


class Endpoint(Connection):
    """One member: its connection for data, two further connections, and its recent failures.

    TCP delivers in order, so on a slow link a renewal or a heartbeat would wait behind the data on its connection.
    Workers' streams send only small messages, but they receive tasks, so they cannot share with renewals either.

    on_connect: called whenever a call needs a connection or a login. The client then checks for changes of membership.
    """

    def __init__(
        self,
        url: str,
        make_channel: Callable[[str], Any],
        credentials: Credentials | None,
        on_connect: Callable[[], object],
        ancestry: Ancestry,
    ) -> None:
        self.failures = 0  # consecutive failures
        self.failing_since = 0.0  # loop time of the first of the consecutive failures
        self.retry_at = 0.0  # loop time at which this endpoint's backoff ends
        self.batches_from = 0.0  # loop time at which the batching of puts resumes, after a batch was refused

        self.hedge_budget = HedgeBudget()  # how many slow calls may also be sent to another member
        self.hang_detector = HangDetector()
        balancer = Balancer(self.probe_quorum, self.hang_detector)

        super().__init__(url, make_channel, credentials, on_connect, balancer, ancestry)
        self.for_renewals = Connection(url, make_channel, credentials, on_connect, balancer, ancestry)
        self.for_workers = Connection(url, make_channel, credentials, on_connect, balancer, ancestry)
        self._connections = (self, self.for_renewals, self.for_workers)

    async def probe_quorum(self) -> FeaturesResponse:
        """Make a cheap read that needs a quorum, but no login."""
        if not self.is_connected:  # the channel will reconnect by itself
            self._end_link()
        return await self._anonymous_peers.Features(FeaturesRequest(linearizable=True))

    @property
    def has_live_channel(self) -> bool:
        """Whether any of the channels is connected. Unlike `is_connected`, this never makes a channel."""
        return any(connection._has_channel and connection.is_connected for connection in self._connections)

    async def close(self) -> None:
        channels = [connection.channel for connection in self._connections if connection._has_channel]
        if not channels:
            return
        for connection in self._connections:
            connection._is_closed = True  # nothing would close a channel that is made later
        for channel in channels:
            await channel.close(None)  # no grace period


def _now() -> float:
    return asyncio.get_running_loop().time()
