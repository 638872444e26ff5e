"""The attempts of one call: which member gets the next attempt, when, and which error ends the call.

- A call has one deadline for all its attempts.
- Any call moves to another member while no connection has accepted it, and waits as long as a rate limit demands.
- A `Call` is also retried if a member returns Unavailable or does not respond. That is safe for reads.
- A prompt call does not wait for a slow member, but also sends the request to the next member (hedge.py).
  Any other call that is safe to repeat does so once there is evidence that its member hangs (hangs.py).
- A `Write` is sent at most once, unless it is idempotent by itself. keyed_write.py makes any write idempotent.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from math import ceil
from typing import TYPE_CHECKING, Final, Generic, Protocol, TypeAlias, TypeVar, cast, final

from kvstore import errors as table
from kvstore.client.calls import balancer
from kvstore.client.calls.context import on_rate_limit
from kvstore.client.calls.diversions import MAY_FAIL_OVER, Diversions
from kvstore.client.calls.endpoints import LOGIN_SECONDS, Endpoint, EndpointPool, LoginTimeout, with_jitter
from kvstore.client.calls.hedge import HEDGES_MAX, POLL_SECONDS, Hedge, slow_seconds
from kvstore.client.calls.statuses import error_of, rpc_error, to_client_error
from kvstore.client.errors import (
    CLIENT_CLOSED,
    ClientError,
    DeadlineExceeded,
    NotConnected,
    RateLimited,
    ResponseDropped,
    Unavailable,
)
from kvstore.common.idempotency import KEY_OUT_OF_TIME
from kvstore.errors import Code, KvError, Reason

if TYPE_CHECKING:
    from grpc.aio import AioRpcError

Q = TypeVar("Q", contravariant=True)  # noqa: PLC0105
R = TypeVar("R", covariant=True)  # noqa: PLC0105

Headers: TypeAlias = list[tuple[str, str]] | None

# Timeouts are capped at about 30 years, because grpcio treats a deadline after the year 2262 as expired.
_TIMEOUT_SECONDS_MAX: Final = 1e9
_NO_MEMBERS: Final[frozenset[Endpoint]] = frozenset()
# Error codes that are the final result of a write. Other errors can occur before the member looks up the idempotency
# key, so they do not rule out that an earlier attempt was applied.
_OUTCOME_CODES: Final = frozenset(
    {Code.INVALID_ARGUMENT, Code.OUT_OF_RANGE, Code.NOT_FOUND, Code.ALREADY_EXISTS, Code.FAILED_PRECONDITION}
)
_NOT_OUTCOMES: Final = frozenset(
    {table.AUTH_FAILED, table.AUTH_OLD_REVISION, table.USER_EMPTY, table.NOT_SUPPORTED_FOR_LEARNER, KEY_OUT_OF_TIME}
)


class Method(Protocol[Q, R]):
    """An RPC of one member's stub."""

    def __call__(self, request: Q, /, *, timeout: float, metadata: Headers) -> Awaitable[R]: ...


@final
@dataclass(frozen=True, slots=True)
class Begun(Generic[R]):
    """A first attempt that was sent on the fast path, before any `Call` existed, and has failed or is slow."""

    endpoint: Endpoint
    response: Awaitable[R]
    since: float  # the loop's time when it was sent
    is_hedged: bool
    key: str  # the attempt's idempotency key, or ""
    cluster_id: int
    has_user: bool


def trace_headers() -> Headers:
    """Return the headers that propagate the caller's trace, if the program uses OpenTelemetry."""
    if "opentelemetry.trace" not in sys.modules:
        return None
    from opentelemetry import propagate

    headers: dict[str, str] = {}
    propagate.inject(headers)
    return list(headers.items())


def is_wrong_member(error: ClientError, pool: EndpointPool) -> bool:
    """Return whether a learner has refused what another endpoint may serve."""
    return len(pool.endpoints) > 1 and KvError(error.code, error.message) == table.NOT_SUPPORTED_FOR_LEARNER


class Call(Generic[Q, R]):
    """A read, and the base class of writes."""

    is_idempotent = True  # applying the request twice has the same effect as applying it once
    # If True, a failed login (as during an election) is retried until the deadline, not just for `dial_timeout`.
    waits_for_login = True
    is_prompt = False  # a healthy member responds at once, so a slow member is probably faulty
    shares_time = True  # an attempt that is safe to repeat leaves half of the remaining time for the next member
    poll_seconds = POLL_SECONDS  # how often a slow attempt checks whether it can be hedged
    probe_seconds = 0.0  # the least time between the probes for a hang meanwhile

    def __init__(
        self,
        pool: EndpointPool,
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float,
        dial_timeout: float,
    ) -> None:
        self._pool = pool
        self._method = method
        self._request = request
        self._timeout = timeout = min(timeout, _TIMEOUT_SECONDS_MAX)
        self._dial_timeout = dial_timeout
        self._loop = loop = asyncio.get_running_loop()
        self._connected_at = now = loop.time()  # `dial_timeout` counts from this time
        self._deadline = now + timeout
        self._busy = _NO_MEMBERS  # members at which an earlier attempt of this call is still pending
        self._hedges = 0
        self._diversions = Diversions(pool)

    @classmethod
    def hedge_after(cls, pool: EndpointPool, timeout: float, hedges: int = 0) -> float | None:
        """Return the seconds after which an attempt that is safe to repeat is hedged, or None if it never is."""
        if len(pool.endpoints) > 1:
            is_hedged = hedges < HEDGES_MAX
        elif pool.preferred.balancer.has_hung_member():  # the attempt is a pair already, and a read may be large
            is_hedged = (cls.is_prompt or issubclass(cls, Write)) and hedges < balancer.HEDGES_MAX
        else:
            is_hedged = pool.may_have_alternative and hedges < balancer.HEDGES_MAX
        return slow_seconds(timeout) if is_hedged else None

    async def run(self, begun: Begun[R] | None = None) -> R:
        while True:
            endpoint = self._pool.pick(self._busy) if begun is None else begun.endpoint
            try:
                if begun is not None:
                    first = begun
                    begun = None
                    return await self._resume(first)
                if not endpoint.is_ready:
                    await self._connect(endpoint)
                return await self._attempt(endpoint)
            except asyncio.CancelledError:
                if not self._pool.has_cancelled_call():
                    raise
                raise Unavailable(CLIENT_CLOSED, outcome_unknown=isinstance(self, Write)) from None
            except ClientError as error:
                if isinstance(error, Unavailable) or is_wrong_member(error, self._pool):
                    self._pool.failed(endpoint)
                if endpoint.is_connected and (self.waits_for_login or not isinstance(error, NotConnected)):
                    self._connected_at = self._loop.time()
                is_diverted = await self._diversions.follow(error, endpoint, self._left / 4)
                wait = 0.0 if is_diverted and not self._pool.is_closed else self._wait_after(error, endpoint)
                if wait is None:
                    raise self._final(error) from None
                left = self._left
                await asyncio.sleep(min(wait, left))
                if wait >= left or not self._left:  # uvloop's timers may fire a little early
                    raise self._final(error) from None

    @property
    def _left(self) -> float:
        left = self._deadline - self._loop.time()
        return left if left > 0 else 0.0

    def _share(self, seconds: float) -> float:
        """Return the part of `seconds` to spend on one member: half if there are other members to try, or else all."""
        return seconds / 2 if len(self._pool.endpoints) > 1 else seconds

    async def _connect(self, endpoint: Endpoint) -> None:
        left = self._left
        login_seconds = left
        if len(self._pool.endpoints) > 1:  # a login that hangs must not use up half of a long timeout
            login_seconds = min(left, LOGIN_SECONDS + 2 * (self._timeout - left)) / 2
        await endpoint.connect(self._share(min(self._dial_timeout, left)), login_seconds)

    def _attempt(self, endpoint: Endpoint) -> Awaitable[R]:
        if not self.is_idempotent:
            return self._send(endpoint, self._left)
        return self._send_hedged(endpoint)

    def _resume(self, begun: Begun[R]) -> Awaitable[R]:
        self._connected_at, self._deadline = begun.since, begun.since + self._timeout
        if begun.is_hedged:
            return self._send_hedged(begun.endpoint, begun)
        return self._send(begun.endpoint, self._left, begun)

    async def _send(self, endpoint: Endpoint, seconds: float, begun: Begun[R] | None = None) -> R:
        try:
            response = await self._start(endpoint, seconds, begun)
        except rpc_error() as failure:
            raise self._convert(failure, endpoint) from None
        self._pool.succeeded(endpoint)
        if endpoint.balancer.samples_left:
            endpoint.balancer.sample(response)
        return response

    async def _send_hedged(self, endpoint: Endpoint, begun: Begun[R] | None = None) -> R:
        """Like `_send`, but if the member is slow, continue with the other members in a second task."""
        seconds = self.hedge_after(self._pool, self._timeout, self._hedges)
        allowed = self._share(self._left) if self.shares_time else self._left
        if seconds is None:
            return await self._send(endpoint, allowed, begun)
        since = self._loop.time() if begun is None else begun.since
        hedge = Hedge(self, endpoint, self._loop, self._pool.timers, since + seconds)
        try:
            response = await self._send(endpoint, allowed, begun)
        except BaseException as error:
            is_interrupted = hedge.stop_waiting()
            is_unsettled = isinstance(error, ClientError) and not self.is_outcome(error)
            if hedge.task is None or not (is_interrupted or is_unsettled):
                raise
            self._busy -= {endpoint}
            return cast(R, await hedge.task)
        else:
            hedge.stop_waiting()
            return response
        finally:
            if hedge.task is not None:
                hedge.task.cancel()

    def start_hedge(self, slow: Endpoint) -> "asyncio.Task[R] | None":
        if 1 < len(self._pool.endpoints) <= len(self._busy) + 1:
            return None
        needs_evidence = len(self._pool.endpoints) == 1 or not self.is_prompt
        if needs_evidence and not self._pool.hangs_at(slow, self.probe_seconds):
            return None
        self._hedges += 1
        self._busy |= {slow}
        self._pool.failed(slow)
        self._abandon(slow)
        return asyncio.create_task(self.run())

    def is_outcome(self, error: BaseException) -> bool:
        """Return whether the error is the final result of the call, and not just the failure of one attempt."""
        if not isinstance(error, ClientError):
            return True
        if error.reason_code == Reason.APPLIED:
            return True
        # "Delete too large" is not final: an earlier attempt may have matched fewer keys, and succeeded.
        if error.reason_code == Reason.DELETE_TOO_LARGE:
            return False
        is_refusal = error.code in _OUTCOME_CODES and (self.is_idempotent or not error.outcome_unknown)
        return is_refusal and KvError(error.code, error.message) not in _NOT_OUTCOMES

    def _start(self, endpoint: Endpoint, seconds: float, begun: Begun[R] | None) -> Awaitable[R]:
        response = None if begun is None else begun.response
        if seconds <= 0 and response is None:
            raise DeadlineExceeded("the deadline expired before the request could be sent")
        # Round up to whole milliseconds, so that calls share the same timeout header. Repeated headers are much
        # cheaper.
        seconds = ceil(1000 * seconds) / 1000
        if self._pool.credentials is None:
            return self._send_copies(endpoint, seconds) if response is None else response
        return endpoint.call_with_login(partial(self._send_copies, endpoint, seconds), seconds, response)

    def _send_copies(self, endpoint: Endpoint, seconds: float) -> Awaitable[R]:
        if self._is_repeatable and endpoint.balancer.has_hung_member():
            return self._send_pair(endpoint, seconds)
        return self._send_once(endpoint, seconds)

    async def _send_pair(self, endpoint: Endpoint, seconds: float) -> R:
        statuses: list[KvError] = []

        async def receive(response: Awaitable[R]) -> R:
            try:
                return await response
            except rpc_error() as failure:
                statuses.append(error_of(failure))
                raise

        pair = [receive(self._send_once(endpoint, seconds)) for _ in range(2)]
        try:
            return await balancer.first_success(pair)
        except rpc_error() as failure:
            if statuses != [error_of(failure)] * 2:  # this failure says nothing about the other copy
                self._abandon(endpoint)
            raise

    @property
    def _is_repeatable(self) -> bool:
        return self.is_idempotent

    def _abandon(self, endpoint: Endpoint) -> None:
        """Note that the call may end without the response to one of its attempts."""

    def _send_once(self, endpoint: Endpoint, seconds: float) -> Awaitable[R]:
        return self._method(endpoint)(self._request, timeout=seconds, metadata=self._headers())

    def _headers(self) -> Headers:
        headers = trace_headers()
        return [*(headers or ()), MAY_FAIL_OVER] if self._diversions.are_wanted else headers

    def _convert(self, failure: "AioRpcError", endpoint: Endpoint) -> ClientError:
        return to_client_error(failure, endpoint.url, mutation=False)

    def _wait_after(self, error: ClientError, endpoint: Endpoint) -> float | None:
        """Return the seconds until the next attempt, or None if the error ends the call."""
        left = self._left
        if isinstance(error, RateLimited):
            on_rate_limit.get()()
            # Add jitter, but let it use at most half of the time that remains after the required wait.
            wait = error.retry_after
            return min(with_jitter(wait), (wait + left) / 2) if wait < left else None
        if left and not self._pool.is_closed and self._may_retry(error):
            return self._pool.wait_seconds(self._busy)
        return None

    def _may_retry(self, error: ClientError) -> bool:
        if isinstance(error, LoginTimeout):  # the login had only a part of the call's time
            return True
        if isinstance(error, NotConnected):
            return self._loop.time() < self._connected_at + self._dial_timeout
        return isinstance(error, Unavailable) or is_wrong_member(error, self._pool)

    def _final(self, error: ClientError) -> ClientError:
        """Return the error to raise to the caller, given the error of the last attempt."""
        return error


@final
class SmallRead(Call[Q, R]):
    """A read that is cheap to serve."""

    is_prompt = True
    shares_time = False


@final
class LongPoll(Call[Q, R]):
    """A read that waits for an event. Many may be slow at once in a healthy cluster, so they look for a hang rarely."""

    poll_seconds = 0.5
    probe_seconds = 2.5
    shares_time = False


class Write(Call[Q, R]):
    """A write. If it fails, the error's `outcome_unknown` is True if any of its attempts may have been applied."""

    is_idempotent = False
    _doubt: ClientError | None = None  # the error of the last attempt that may have been applied

    def _convert(self, failure: "AioRpcError", endpoint: Endpoint) -> ClientError:
        error = to_client_error(failure, endpoint.url, mutation=True)
        if self.is_idempotent and not isinstance(error, Unavailable | ResponseDropped):
            error.outcome_unknown = False
        if error.outcome_unknown:
            self._doubt = error
        return error

    def _abandon(self, endpoint: Endpoint) -> None:
        self._doubt = DeadlineExceeded(f"{endpoint.url} did not respond", outcome_unknown=True)

    def _may_retry(self, error: ClientError) -> bool:
        return (self.is_idempotent or not error.outcome_unknown) and super()._may_retry(error)

    def _final(self, error: ClientError) -> ClientError:
        if self._doubt is None or error.outcome_unknown:
            return error
        if isinstance(error, Unavailable):  # Unavailable would wrongly suggest that nothing was sent
            return self._doubt
        error.outcome_unknown = True
        return error
