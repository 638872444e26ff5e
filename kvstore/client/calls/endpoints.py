"""Endpoint selection: prefer the member that last responded, then try the others in turn, with backoff after failures.

A request is passed to a channel only after the channel has connected. This makes write failover safe: if the channel
never became READY, the request was never sent. After that, only a response reveals the outcome.
"""

import asyncio
import logging
import os
import random
import weakref
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from kvstore.client.calls.balancer import SAMPLES, Balancer
from kvstore.client.calls.credentials import Credentials, TokenChannel
from kvstore.client.calls.hangs import HangDetector, Query
from kvstore.client.calls.statuses import error_of, not_connected, rpc_error, to_client_error
from kvstore.client.errors import ClientError, NotConnected, Unavailable
from kvstore.common.client_urls import parse_endpoints
from kvstore.errors import AUTH_OLD_REVISION, Code, KvError
from kvstore.pb import history_pb2_grpc, keys_pb2_grpc, peer_pb2_grpc, quota_pb2_grpc, rpc_pb2_grpc, tasks_pb2_grpc
from kvstore.pb.peer_pb2 import FeaturesRequest, FeaturesResponse
from kvstore.pb.rpc_pb2 import StatusRequest
from kvstore.rpc.wire.deadlines import Deadlines

if TYPE_CHECKING:
    from grpc.aio import Channel

T = TypeVar("T")


LOGIN_SECONDS: Final = 5.0  # password hashing is slow on purpose, and the token goes through the Raft log
BACKOFF_SECONDS_MIN: Final = 0.05
BACKOFF_SECONDS_MAX: Final = 2.0
QUOTA_RETRY_SECONDS: Final = 2.0
BACKOFF_SHARE: Final = 0.1  # a backoff prolongs an outage by at most this share
STAY_SECONDS: Final = 10.0  # how long the client remembers that it reaches no fit member


class LoginTimeout(NotConnected):
    """A member has not responded to a login in time."""


class Endpoint:
    """One member: its channel, which is made on first use, and its recent failures."""

    def __init__(
        self,
        url: str,
        make_channel: Callable[[str], Any],
        credentials: Credentials | None = None,
        on_connect: Callable[[], object] = bool,
    ) -> None:
        self.url = url
        self._on_connect = on_connect
        self._credentials = credentials
        self.failures = 0  # consecutive failures
        self.failing_since = 0.0  # the loop's time of the first of those
        self.retry_at = 0.0  # loop time at which this endpoint's backoff ends
        self.batches_from = 0.0  # the event loop's time until which puts are sent alone, after a batch was refused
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
        """The channel if it is native, and so can report its state without importing grpc, or else None."""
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
        return "channel" in self.__dict__ and self.is_connected

    async def connect(self, timeout: float, login_timeout: float = LOGIN_SECONDS) -> None:
        """Connect and log in for a call of the program, and tell the pool's hooks. Raises as `open` does."""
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
        """A channel reports why it is failing only in the error of a call, which it does not send."""
        if state == "TRANSIENT_FAILURE":
            try:
                await self.maintenance.Status(StatusRequest(), timeout=BACKOFF_SECONDS_MIN)
            except rpc_error() as failure:
                if error_of(failure).code is Code.UNAVAILABLE:
                    return not_connected(self.url, failure.details() or "")
        return NotConnected(f"cannot connect to {self.url}")

    async def close(self) -> None:
        if "channel" in self.__dict__:
            await self.channel.close(None)


class EndpointPool:
    def __init__(
        self, urls: str | Sequence[str], make_channel: Callable[[str], Any], credentials: Credentials | None = None
    ) -> None:
        urls = parse_endpoints(urls).endpoints
        if not urls:
            raise ValueError("a client needs at least one endpoint")
        self._make_channel = make_channel
        self.credentials = credentials
        self.connect_hooks: list[Callable[[], None]] = []
        self._by_url = {url: self._new_endpoint(url) for url in urls}
        self.endpoints = list(self._by_url.values())
        self.given = list(self._by_url)
        self._preferred = 0
        self._stays_until = 0.0
        self.is_closed = False  # True once the client is closed; calls then stop waiting for a connection

    def _new_endpoint(self, url: str) -> Endpoint:
        hooks = self.connect_hooks  # an endpoint must not refer to its pool: see `close_when_dropped`
        return Endpoint(url, self._make_channel, self.credentials, lambda: [hook() for hook in hooks])

    @cached_property
    def timers(self) -> Deadlines:
        """The timers after which slow attempts are hedged."""
        return Deadlines(asyncio.get_running_loop())

    def has_cancelled_call(self) -> bool:
        """Return whether a `CancelledError` comes from closing the channels, rather than from cancelling this task."""
        task = asyncio.current_task()
        return self.is_closed and task is not None and not task.cancelling()

    def learn(self, urls: Sequence[str], removed: Collection[str] = ()) -> None:
        """Add discovered endpoints to the configured ones, replacing those that were discovered earlier.

        If a configured endpoint uses https, only https endpoints are added.

        removed: the configured endpoints that are no longer members.
        """
        given = [url for url in self.given if url not in removed]
        known = {url.removeprefix("http://") for url in given}
        is_secure = any(url.startswith("https://") for url in self.given)
        new = [
            url
            for url in dict.fromkeys(urls)
            if url.removeprefix("http://") not in known and (url.startswith("https://") or not is_secure)
        ]
        preferred = self.endpoints[self._preferred]
        for url in (*given, *new):
            self._by_url.setdefault(url, self._new_endpoint(url))
        self.endpoints = [self._by_url[url] for url in (*given, *new)] or self.endpoints
        self._preferred = self._index(preferred)

    async def forget(self, urls: Collection[str]) -> None:
        """Stop redialling former members."""
        for url in urls:
            if (found := self._by_url.get(url)) is not None and found not in self.endpoints and not found.is_open:
                await self._by_url.pop(url).close()

    def _index(self, endpoint: Endpoint) -> int:
        # `learn` may have removed the endpoint while a call was using it.
        return self.endpoints.index(endpoint) if endpoint in self.endpoints else 0

    def only(self, url: str) -> "EndpointPool":
        """Return a pool with only this endpoint, sharing its connection. The endpoint need not be in this pool."""
        pool = EndpointPool([url], self._make_channel, self.credentials)
        pool.endpoints = [self._by_url.setdefault(pool.given[0], self._new_endpoint(pool.given[0]))]
        return pool

    @property
    def preferred(self) -> Endpoint:
        return self.endpoints[self._preferred]

    @property
    def may_have_alternative(self) -> bool:
        """False if every attempt is known to reach the same member."""
        return len(self.endpoints) > 1 or self.endpoints[0].balancer.may_be_present

    def hangs_at(self, endpoint: Endpoint, probe_seconds: float = 0.0) -> bool:
        """Return whether a member hangs at this endpoint while another works, and begin to look for evidence."""
        if len(self.endpoints) == 1:
            endpoint.balancer.probe(probe_seconds)
            return endpoint.balancer.has_hung_member()
        witnesses: list[Query] = [other.query for other in self.in_turn(avoid=[endpoint])]
        endpoint.detector.probe([endpoint.query], witnesses, probe_seconds)
        return endpoint.detector.hangs

    def has_alternative(self) -> bool:
        """Return whether a second attempt may reach a better member."""
        return len(self.endpoints) > 1 or self.hangs_at(self.preferred)

    @property
    def wants_diversion(self) -> bool:
        return not self._stays_until or self._stays_until < _now()

    def stay_with(self, unfit: Endpoint) -> None:
        """Use a member that is not fit for a while, since no better one was reached."""
        if not unfit.balancer.is_present:
            self._stays_until = _now() + STAY_SECONDS
        self.prefer(unfit)

    def prefer(self, endpoint: Endpoint) -> None:
        endpoint.retry_at = 0.0
        self._preferred = self._index(endpoint)

    def pick(self, avoid: Collection[Endpoint] = ()) -> Endpoint:
        """Return the next endpoint that is not backing off, or else the one whose backoff ends first."""
        preferred = self.endpoints[self._preferred]
        if not (preferred.retry_at or avoid):
            return preferred
        now = _now()
        turn = self.in_turn(avoid)
        return next((e for e in turn if e.retry_at <= now), min(turn, key=lambda e: e.retry_at))

    def in_turn(self, avoid: Collection[Endpoint]) -> list[Endpoint]:
        turn = self.endpoints[self._preferred :] + self.endpoints[: self._preferred]
        return [e for e in turn if e not in avoid] or turn

    def succeeded(self, endpoint: Endpoint) -> None:
        endpoint.failures = 0
        endpoint.retry_at = 0.0
        if endpoint is not self.endpoints[self._preferred]:
            self._preferred = self._index(endpoint)

    def failed(self, endpoint: Endpoint) -> None:
        if not endpoint.failures:
            endpoint.failing_since = _now()
        # Concurrent calls fail together, so the number of failures says little about the length of the outage.
        share = BACKOFF_SECONDS_MIN + BACKOFF_SHARE * (_now() - endpoint.failing_since)
        backoff = min(BACKOFF_SECONDS_MIN * 2.0**endpoint.failures, share, BACKOFF_SECONDS_MAX)
        endpoint.balancer.samples_left = SAMPLES
        endpoint.failures = min(endpoint.failures + 1, 16)
        endpoint.retry_at = _now() + backoff * random.uniform(0.5, 1.0)
        self._preferred = (self._index(endpoint) + 1) % len(self.endpoints)

    def wait_seconds(self, avoid: Collection[Endpoint] = ()) -> float:
        """Return the seconds until any endpoint may be tried again."""
        return max(0.0, min(e.retry_at for e in self.in_turn(avoid)) - _now())

    async def close(self) -> None:
        await _close(self._by_url)

    def close_when_dropped(self, loop: asyncio.AbstractEventLoop) -> None:
        """Close the connections on their loop when this pool is garbage-collected, but not in a forked child."""
        endpoints = self._by_url
        pid = os.getpid()

        def close() -> None:
            if pid == os.getpid():
                asyncio.run_coroutine_threadsafe(_close(endpoints), loop)

        weakref.finalize(self, close).atexit = False


async def _close(endpoints: dict[str, Endpoint]) -> None:
    for endpoint in endpoints.values():
        endpoint.detector.close()  # first, since a probe would open the others' channels
    for endpoint in list(endpoints.values()):
        await endpoint.close()


def with_jitter(seconds: float) -> float:
    """Add random jitter to a wait, so that calls that were rejected together do not all retry together."""
    return seconds * random.uniform(1.0, 1.5)


async def wait_for_quota(refusal: ClientError) -> None:
    """Pause before reopening a stream that was rejected because the user has too many streams open.

    Meanwhile another stream may close, or the member may notice a broken stream and stop counting it.
    """
    # Use `logging`, because structlog writes to stdout by default and could mix with the program's own output.
    log = logging.getLogger("kvstore.client.endpoints")
    log.warning("a stream was refused and will be retried: %s", refusal.message)
    await asyncio.sleep(with_jitter(QUOTA_RETRY_SECONDS))


def _now() -> float:
    return asyncio.get_running_loop().time()
