"""The connection to one member, and the login on it.

A request is passed to a channel only after the channel has connected. This makes write failover safe: if the channel
never became READY, the request was never sent. After that, only a response reveals the outcome.

A channel comes either from kvstore's own gRPC client, in which case it is called *native*, or from grpcio.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from kvstore.client.calls.balancer import Balancer
from kvstore.client.calls.credentials import Credentials, TokenChannel
from kvstore.client.calls.hangs import HangDetector
from kvstore.client.calls.hedge_limit import HedgeLimit
from kvstore.client.calls.statuses import error_of, not_connected, rpc_error, to_client_error
from kvstore.client.errors import ClientError, NotConnected, Unavailable
from kvstore.errors import AUTH_OLD_REVISION, Code, KvError
from kvstore.pb import history_pb2_grpc, keys_pb2_grpc, peer_pb2_grpc, quota_pb2_grpc, rpc_pb2_grpc, tasks_pb2_grpc
from kvstore.pb.peer_pb2 import FeaturesRequest, FeaturesResponse
from kvstore.pb.rpc_pb2 import StatusRequest

if TYPE_CHECKING:
    from grpc.aio import Channel

T = TypeVar("T")


LOGIN_SECONDS: Final = 5.0  # password hashing is slow on purpose, and the token goes through the Raft log
REFUSAL_SECONDS: Final = 0.05  # the timeout of the call that finds out why a channel is failing


class LoginTimeout(NotConnected):
    """A member has not responded to a login in time."""


class Endpoint:
    """One member: its channel, which is made on first use, and its recent failures."""

    def __init__(
        self,
        url: str,
        make_channel: Callable[[str], Any],
        credentials: Credentials | None = None,
        on_connect: Callable[[], object] = lambda: None,
    ) -> None:
        self.url = url
        self._on_connect = on_connect
        self._credentials = credentials
        self.failures = 0  # consecutive failures
        self.failing_since = 0.0  # loop time of the first of the consecutive failures
        self.retry_at = 0.0  # loop time at which this endpoint's backoff ends
        self.batches_from = 0.0  # after a refused batch, the loop time from which puts may be batched again
        self.hedge_limit = HedgeLimit()
        self.detector = HangDetector()
        self.balancer = Balancer(self.query, self.detector)
        self._make_channel = make_channel

    async def query(self) -> FeaturesResponse:
        """Make a cheap read that needs a quorum, but no login."""
        return await self.peers.Features(FeaturesRequest(linearizable=True))

    @cached_property
    def channel(self) -> "Channel":
        channel = self._make_channel(self.url)
        if self._credentials is not None:
            channel = TokenChannel(channel, self._credentials)
        return cast("Channel", channel)

    @cached_property
    def _native_channel(self) -> Any:
        """The channel if it is native, or else None. A native channel reports its state without importing grpc."""
        return self.channel if hasattr(self.channel, "try_to_connect") else None

    @cached_property
    def kv(self) -> "rpc_pb2_grpc.KVAsyncStub":
        return rpc_pb2_grpc.KVStub(self.channel)

    @cached_property
    def keys(self) -> "keys_pb2_grpc.KeysAsyncStub":
        return keys_pb2_grpc.KeysStub(self.channel)

    @cached_property
    def watch(self) -> "rpc_pb2_grpc.WatchAsyncStub":
        return rpc_pb2_grpc.WatchStub(self.channel)

    @cached_property
    def lease(self) -> "rpc_pb2_grpc.LeaseAsyncStub":
        return rpc_pb2_grpc.LeaseStub(self.channel)

    @cached_property
    def cluster(self) -> "rpc_pb2_grpc.ClusterAsyncStub":
        return rpc_pb2_grpc.ClusterStub(self.channel)

    @cached_property
    def maintenance(self) -> "rpc_pb2_grpc.MaintenanceAsyncStub":
        return rpc_pb2_grpc.MaintenanceStub(self.channel)

    @cached_property
    def auth(self) -> "rpc_pb2_grpc.AuthAsyncStub":
        return rpc_pb2_grpc.AuthStub(self.channel)

    @cached_property
    def history(self) -> "history_pb2_grpc.HistoryAsyncStub":
        return history_pb2_grpc.HistoryStub(self.channel)

    @cached_property
    def tasks(self) -> "tasks_pb2_grpc.TasksAsyncStub":
        return tasks_pb2_grpc.TasksStub(self.channel)

    @cached_property
    def quotas(self) -> "quota_pb2_grpc.QuotasAsyncStub":
        return quota_pb2_grpc.QuotasStub(self.channel)

    @cached_property
    def peers(self) -> "peer_pb2_grpc.PeersAsyncStub":
        return peer_pb2_grpc.PeersStub(self.channel)

    @property
    def is_ready(self) -> bool:
        """Whether the channel is connected and any required login is done, so that `connect` can be skipped."""
        if self._credentials is not None and not self._credentials.is_done:
            return False
        return self.is_connected

    @property
    def is_connected(self) -> bool:
        native = self._native_channel
        state = self.channel.get_state() if native is None else native.state
        return state.name == "READY"

    @property
    def is_open(self) -> bool:
        """Like `is_connected`, but it does not make the channel."""
        return "channel" in self.__dict__ and self.is_connected  # `cached_property` stores the channel there

    async def connect(self, timeout: float, login_timeout: float = LOGIN_SECONDS) -> None:
        """Call `on_connect`, and then `open`. The program's own calls connect through this method."""
        self._on_connect()
        await self.open(timeout, login_timeout)

    async def open(self, timeout: float, login_timeout: float = LOGIN_SECONDS) -> None:
        """Connect, and log in if there are credentials.

        Raises NotConnected if that fails or takes too long, and another ClientError if the login is refused.
        """
        await self._connect(timeout)
        if self._credentials is not None:
            try:
                await self._credentials.log_in(self.channel, login_timeout, self.balancer.send_query)
            except TimeoutError:
                raise LoginTimeout(f"cannot log in at {self.url} within {login_timeout:.1f} s") from None
            except rpc_error() as failure:
                error = to_client_error(failure, self.url, mutation=False)
                if isinstance(error, Unavailable):  # only the login was sent, so another member may be tried
                    raise NotConnected(f"cannot log in at {self.url}: {error.message}") from None
                raise error from None

    def wants_login(self, error: ClientError | KvError) -> bool:
        """Return whether the token was rejected. If so, the next `connect` fetches a new one."""
        if self._credentials is None:
            return False
        return self._credentials.refused(KvError(error.code, error.message))

    async def call_with_login(
        self, call: Callable[[], Awaitable[T]], timeout: float, begun: Awaitable[T] | None = None
    ) -> T:
        """Make a call, or await `begun` if the call has already been sent. If the token is rejected, log in and retry.

        Any change to a user or role invalidates all JWTs. If that is why the token was rejected, keep logging in and
        retrying until the timeout.
        """
        deadline = _now() + timeout
        is_retry = False
        while True:
            try:
                return await (call() if begun is None else begun)
            except rpc_error() as failure:
                error = error_of(failure)
                if not self.wants_login(error):
                    raise
                may_retry_again = error == AUTH_OLD_REVISION and _now() < deadline
                if is_retry and not may_retry_again:
                    raise
            begun = None
            is_retry = True
            await self.connect(timeout, timeout)

    async def _connect(self, timeout: float) -> None:
        if self.is_connected:
            return

        self.balancer.reconnecting()
        try:
            async with asyncio.timeout(timeout):
                state = await self._dial()
        except TimeoutError:
            raise NotConnected(f"no connection to {self.url} within {timeout:.1f} s") from None
        if state != "READY":
            raise await self._refusal(state)

    async def _dial(self) -> str:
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

    async def _refusal(self, state: str) -> NotConnected:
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

    async def close(self) -> None:
        if "channel" in self.__dict__:  # the channel has been made
            await self.channel.close(None)  # no grace period


def _now() -> float:
    return asyncio.get_running_loop().time()
