"""The attempts of one call: which member gets the next attempt, when, and which error ends the call.

- A call has one deadline for all its attempts.
- Any call moves to another member while no connection has accepted it, and waits as long as a rate limit demands.
- A `Call` is also retried if a member returns Unavailable or does not respond. That is safe for reads.
- To *hedge* is to send the request to a second member while the first is still busy with it (hedge.py). A *prompt*
  call, which a healthy member serves at once, is hedged as soon as it is slow. Any other call that is safe to repeat
  is hedged only if probes show that its member hangs (hangs.py).
- An unhealthy member may *divert* a call: it refuses the call, which moves on without a backoff (diversions.py).
- A `Write` is sent at most once, unless it is idempotent by itself. keyed_write.py makes any write idempotent.

A request passes through these methods of `Call`, from the outside in:

    run                    chooses a member, and retries after a backoff
    _send_hedged           starts a second `run` if the member is slow; skipped if the request must not be repeated
    _await_attempt         converts a gRPC error, or records that the member works
    _send_with_login       logs in and sends again if the token is refused
    _send_once_or_twice    sends two copies while a member hangs behind a load balancer
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from math import ceil
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeAlias, TypeVar, cast, final

from kvstore import errors as table
from kvstore.client.calls import balancer
from kvstore.client.calls.context import on_rate_limit
from kvstore.client.calls.diversions import MAY_FAIL_OVER, Diversions
from kvstore.client.calls.endpoint import LOGIN_SECONDS, Endpoint, LoginTimeout
from kvstore.client.calls.endpoints import EndpointPool, with_jitter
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
_FINAL_CODES: Final = frozenset(
    {Code.INVALID_ARGUMENT, Code.OUT_OF_RANGE, Code.NOT_FOUND, Code.ALREADY_EXISTS, Code.FAILED_PRECONDITION}
)
# These errors have one of those codes, but also say nothing about an earlier attempt.
_NON_FINAL_ERRORS: Final = frozenset(
    {table.AUTH_FAILED, table.AUTH_OLD_REVISION, table.USER_EMPTY, table.NOT_SUPPORTED_FOR_LEARNER, KEY_OUT_OF_TIME}
)


class Method(Protocol[Q, R]):
    """An RPC of one member's stub."""

    def __call__(self, request: Q, /, *, timeout: float, metadata: Headers) -> Awaitable[R]: ...


@final
@dataclass(frozen=True, slots=True)
class FirstAttempt(Generic[R]):
    """A first attempt that was sent on the fast path, before any `Call` existed, and has failed or is slow."""

    endpoint: Endpoint
    response: Awaitable[R]
    since: float  # the loop's time when it was sent
    is_hedged: bool
    key: str  # the attempt's idempotency key, or ""
    cluster_id: int  # the cluster that got the attempt
    has_user: bool  # whether the attempt carried a login token


def with_header(method: Method[Q, R], header: tuple[str, str]) -> Method[Q, R]:
    """Return a method that also sends this header."""

    def call(request: Q, /, *, metadata: Headers, **options: Any) -> Awaitable[R]:
        return method(request, metadata=[header, *(metadata or ())], **options)

    return call


def trace_headers() -> Headers:
    """Return the headers that propagate the caller's trace, if the program uses OpenTelemetry."""
    if "opentelemetry.trace" not in sys.modules:
        return None
    from opentelemetry import propagate

    headers: dict[str, str] = {}
    propagate.inject(headers)
    return list(headers.items())


def is_refused_by_learner(error: ClientError, pool: EndpointPool) -> bool:
    """Return whether a learner has refused the request, and the pool has another endpoint that may serve it."""
    return len(pool.endpoints) > 1 and KvError(error.code, error.message) == table.NOT_SUPPORTED_FOR_LEARNER


class Call(Generic[Q, R]):
    """A read, and the base class of writes."""

    is_idempotent = True  # applying the request twice has the same effect as applying it once
    # If True, a failed login (as during an election) is retried until the deadline, not just for `dial_timeout`.
    waits_for_login = True
    is_prompt = False  # a healthy member responds at once, so a slow member is probably faulty
    saves_time_for_retry = True  # a repeatable attempt leaves half of the remaining time for the next member
    poll_seconds = POLL_SECONDS  # how often a slow attempt checks whether it can be hedged
    probe_seconds = 0.0  # while an attempt is slow, the minimum time between two probes of its member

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
        self._timeout = min(timeout, _TIMEOUT_SECONDS_MAX)
        self._dial_timeout = dial_timeout
        self._loop = asyncio.get_running_loop()
        self._connected_at = self._loop.time()  # `dial_timeout` counts from this time
        self._deadline = self._connected_at + self._timeout
        self._busy_endpoints = _NO_MEMBERS  # members at which an earlier attempt of this call is still pending
        self._hedge_count = 0
        self._diversions = Diversions(pool)

    @classmethod
    def hedge_after(cls, pool: EndpointPool, timeout: float, hedges: int = 0) -> float | None:
        """Return the seconds after which an attempt that is safe to repeat is hedged, or None if it never is."""
        if len(pool.endpoints) > 1:
            hedges_max = HEDGES_MAX
            may_hedge = True
        elif pool.preferred.balancer.has_hung_member():
            # Each attempt is already sent twice (`_send_pair`), so add no further copies of a read that may be large.
            hedges_max = balancer.HEDGES_MAX
            may_hedge = cls.is_prompt or issubclass(cls, Write)
        else:  # the only endpoint may still turn out to be a load balancer
            hedges_max = balancer.HEDGES_MAX
            may_hedge = pool.may_have_alternative

        if may_hedge and hedges < hedges_max:
            return slow_seconds(timeout)
        return None

    async def run(self, first_attempt: FirstAttempt[R] | None = None) -> R:
        """Make attempts until one has an outcome or the deadline has passed."""
        while True:
            endpoint = self._pool.pick(self._busy_endpoints) if first_attempt is None else first_attempt.endpoint
            try:
                if first_attempt is not None:
                    return await self._resume(first_attempt)
                if not endpoint.is_ready:
                    await self._connect(endpoint)
                return await self._attempt(endpoint)
            except asyncio.CancelledError:
                if not self._pool.has_cancelled_call():
                    raise
                raise Unavailable(CLIENT_CLOSED, outcome_unknown=isinstance(self, Write)) from None
            except ClientError as error:
                first_attempt = None
                self._note_failure(error, endpoint)
                if not await self._back_off(error, endpoint):
                    raise self._error_to_raise(error) from None

    def _note_failure(self, error: ClientError, endpoint: Endpoint) -> None:
        """Avoid an endpoint that cannot serve the call, and restart `dial_timeout` if the connection itself works."""
        if isinstance(error, Unavailable) or is_refused_by_learner(error, self._pool):
            self._pool.failed(endpoint)

        if not endpoint.is_connected:
            return
        is_failed_login = isinstance(error, NotConnected)
        if self.waits_for_login or not is_failed_login:
            self._connected_at = self._loop.time()

    async def _back_off(self, error: ClientError, endpoint: Endpoint) -> bool:
        """Wait until the next attempt is due. Returns False if the call must not be retried."""
        # After a diversion, spend at most a quarter of the remaining time on connecting to a healthier member.
        is_diverted = await self._diversions.move_if_diverted(error, endpoint, self._seconds_left / 4)
        wait: float | None = 0.0
        if not is_diverted or self._pool.is_closed:
            wait = self._plan_retry(error, endpoint)
        if wait is None:
            return False

        seconds_left = self._seconds_left
        await asyncio.sleep(min(wait, seconds_left))
        return wait < seconds_left and self._seconds_left > 0  # uvloop's timers may fire a little early

    @property
    def _seconds_left(self) -> float:
        """The seconds until the deadline."""
        return max(0.0, self._deadline - self._loop.time())

    def _time_for_member(self, seconds: float) -> float:
        """Return the part of `seconds` to spend on one member: half if there are other members to try, or else all."""
        return seconds / 2 if len(self._pool.endpoints) > 1 else seconds

    async def _connect(self, endpoint: Endpoint) -> None:
        seconds_left = self._seconds_left
        login_seconds = seconds_left
        if len(self._pool.endpoints) > 1:
            # A login that hangs must not use up half of a long timeout. The limit grows with the time that the call has
            # taken, so that a login can still succeed if all members are slow.
            elapsed = self._timeout - seconds_left
            login_seconds = min(seconds_left / 2, LOGIN_SECONDS / 2 + elapsed)
        await endpoint.connect(self._time_for_member(min(self._dial_timeout, seconds_left)), login_seconds)

    def _attempt(self, endpoint: Endpoint) -> Awaitable[R]:
        if not self.is_idempotent:
            return self._await_attempt(endpoint, self._seconds_left)
        return self._send_hedged(endpoint)

    def _resume(self, first_attempt: FirstAttempt[R]) -> Awaitable[R]:
        """Wait for an attempt that was sent before this object existed, and count the deadline from its start."""
        self._connected_at = first_attempt.since
        self._deadline = first_attempt.since + self._timeout
        if first_attempt.is_hedged:
            return self._send_hedged(first_attempt.endpoint, first_attempt)
        return self._await_attempt(first_attempt.endpoint, self._seconds_left, first_attempt)

    async def _await_attempt(
        self, endpoint: Endpoint, seconds: float, first_attempt: FirstAttempt[R] | None = None
    ) -> R:
        try:
            response = await self._send_with_login(endpoint, seconds, first_attempt)
        except rpc_error() as failure:
            raise self._on_rpc_error(failure, endpoint) from None
        self._pool.succeeded(endpoint)
        if endpoint.balancer.samples_left:  # the first responses show whether the endpoint is a load balancer
            endpoint.balancer.sample(response)
        return response

    async def _send_hedged(self, endpoint: Endpoint, first_attempt: FirstAttempt[R] | None = None) -> R:
        """Like `_await_attempt`, but if the member is slow, continue with the other members in a second task."""
        hedge_seconds = self.hedge_after(self._pool, self._timeout, self._hedge_count)
        attempt_seconds = self._time_for_member(self._seconds_left) if self.saves_time_for_retry else self._seconds_left
        if hedge_seconds is None:
            return await self._await_attempt(endpoint, attempt_seconds, first_attempt)

        since = self._loop.time() if first_attempt is None else first_attempt.since
        hedge = Hedge(self, endpoint, self._loop, self._pool.timers, since + hedge_seconds)
        try:
            response = await self._await_attempt(endpoint, attempt_seconds, first_attempt)
        except BaseException as error:
            # A hedge that gets the call's outcome first cancels this wait.
            has_hedge_won = hedge.stop_waiting()
            if hedge.task is None:  # no second attempt has begun
                raise
            may_hedge_succeed = isinstance(error, ClientError) and not self.is_final_error(error)
            if not (has_hedge_won or may_hedge_succeed):
                raise
            self._busy_endpoints -= {endpoint}
            return cast(R, await hedge.task)
        else:
            hedge.stop_waiting()
            return response
        finally:
            if hedge.task is not None:
                hedge.task.cancel()

    def start_hedge(self, slow: Endpoint) -> "asyncio.Task[R] | None":
        """Continue the call in a new task, or return None if a second attempt would not help now."""
        is_only_endpoint = len(self._pool.endpoints) == 1
        free_endpoints = len(self._pool.endpoints) - len(self._busy_endpoints) - 1  # `slow` is not free either
        if not is_only_endpoint and free_endpoints <= 0:
            return None

        # A slow response is not enough if the second attempt may reach the same member, if the call may take long
        # anyway, or if the limit on hedges is reached. Probes must then show that the member hangs.
        needs_evidence = is_only_endpoint or not self.is_prompt or not slow.hedge_limit.allows_another(self._timeout)
        if needs_evidence and not self._pool.hangs_at(slow, self.probe_seconds):
            return None

        self._hedge_count += 1
        self._busy_endpoints |= {slow}
        self._pool.failed(slow)
        self._note_unanswered_attempt(slow)
        hedge = asyncio.create_task(self.run())
        if self.is_prompt:
            slow.hedge_limit.add(hedge, self.is_final_error)
        return hedge

    def is_final_error(self, error: BaseException) -> bool:
        """Return whether the error is the final result of the call, and not just the failure of one attempt."""
        if not isinstance(error, ClientError):
            return True
        if error.reason_code == Reason.APPLIED:  # the write was applied, and only its response was dropped
            return True
        # "Delete too large" is not final: an earlier attempt may have matched fewer keys, and succeeded.
        if error.reason_code == Reason.DELETE_TOO_LARGE:
            return False
        if error.code not in _FINAL_CODES:
            return False
        if error.outcome_unknown and not self.is_idempotent:
            return False
        return KvError(error.code, error.message) not in _NON_FINAL_ERRORS

    def _send_with_login(
        self, endpoint: Endpoint, seconds: float, first_attempt: FirstAttempt[R] | None
    ) -> Awaitable[R]:
        """Send the request, unless `first_attempt` has sent it. If its token is refused, log in and send it again."""
        response = None if first_attempt is None else first_attempt.response
        if seconds <= 0 and response is None:
            raise DeadlineExceeded("the deadline expired before the request could be sent")

        # Calls that round to the same millisecond share a timeout header, and repeated headers are much cheaper.
        seconds = ceil(1000 * seconds) / 1000
        if self._pool.credentials is not None:
            return endpoint.call_with_login(partial(self._send_once_or_twice, endpoint, seconds), seconds, response)
        if response is not None:
            return response
        return self._send_once_or_twice(endpoint, seconds)

    def _send_once_or_twice(self, endpoint: Endpoint, seconds: float) -> Awaitable[R]:
        if self._is_repeatable and endpoint.balancer.has_hung_member():
            return self._send_pair(endpoint, seconds)
        return self._send_once(endpoint, seconds)

    async def _send_pair(self, endpoint: Endpoint, seconds: float) -> R:
        """Send the request twice, so that one copy gets past a member that hangs behind a load balancer."""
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
            have_both_failed_alike = statuses.count(error_of(failure)) == len(pair)
            if not have_both_failed_alike:  # the other copy may have been applied
                self._note_unanswered_attempt(endpoint)
            raise

    @property
    def _is_repeatable(self) -> bool:
        """Whether the request may be sent twice. In `KeyedWrite`, an idempotency key also allows that."""
        return self.is_idempotent

    def _note_unanswered_attempt(self, endpoint: Endpoint) -> None:
        """Note that the call may end without the response to one of its attempts. Only a write needs to know."""

    def _send_once(self, endpoint: Endpoint, seconds: float) -> Awaitable[R]:
        return self._method(endpoint)(self._request, timeout=seconds, metadata=self._headers())

    def _headers(self) -> Headers:
        headers = trace_headers()
        if self._diversions.are_allowed:
            return [*(headers or ()), MAY_FAIL_OVER]
        return headers

    def _on_rpc_error(self, failure: "AioRpcError", endpoint: Endpoint) -> ClientError:
        return to_client_error(failure, endpoint.url, mutation=False)

    def _plan_retry(self, error: ClientError, endpoint: Endpoint) -> float | None:
        """Return the seconds until the next attempt, or None if the error ends the call."""
        seconds_left = self._seconds_left
        if isinstance(error, RateLimited):
            notify_caller = on_rate_limit.get()
            notify_caller()
            wait = error.retry_after
            if wait >= seconds_left:
                return None
            # Jitter may use at most half of the time that remains after the required wait.
            return min(with_jitter(wait), (wait + seconds_left) / 2)

        if not seconds_left or self._pool.is_closed:
            return None
        if not self._may_retry(error):
            return None
        return self._pool.wait_seconds(self._busy_endpoints)

    def _may_retry(self, error: ClientError) -> bool:
        if isinstance(error, LoginTimeout):  # the login had only a part of the call's time
            return True
        if isinstance(error, NotConnected):
            return self._loop.time() < self._connected_at + self._dial_timeout
        return isinstance(error, Unavailable) or is_refused_by_learner(error, self._pool)

    def _error_to_raise(self, error: ClientError) -> ClientError:
        """Return the error to raise to the caller, given the error of the last attempt."""
        return error


@final
class SmallRead(Call[Q, R]):
    """A read that is cheap to serve."""

    is_prompt = True
    saves_time_for_retry = False


@final
class LongPoll(Call[Q, R]):
    """A read that waits for an event.

    Many such reads may be waiting at once in a healthy cluster, so they check for a hung member less often.
    """

    poll_seconds = 0.5
    probe_seconds = 2.5
    saves_time_for_retry = False


class Write(Call[Q, R]):
    """A write. If it fails, the error's `outcome_unknown` is True if any of its attempts may have been applied."""

    is_idempotent = False
    _uncertain_failure: ClientError | None = None  # the error of the last attempt that may have been applied

    def _on_rpc_error(self, failure: "AioRpcError", endpoint: Endpoint) -> ClientError:
        """Convert an attempt's failure, and remember it if the attempt may have been applied."""
        error = to_client_error(failure, endpoint.url, mutation=True)
        is_response_lost = isinstance(error, Unavailable | ResponseDropped)
        if self.is_idempotent and not is_response_lost:
            error.outcome_unknown = False
        if error.outcome_unknown:
            self._uncertain_failure = error
        return error

    def _note_unanswered_attempt(self, endpoint: Endpoint) -> None:
        self._uncertain_failure = DeadlineExceeded(f"{endpoint.url} did not respond", outcome_unknown=True)

    def _may_retry(self, error: ClientError) -> bool:
        if error.outcome_unknown and not self.is_idempotent:
            return False
        return super()._may_retry(error)

    def _error_to_raise(self, error: ClientError) -> ClientError:
        if self._uncertain_failure is None or error.outcome_unknown:
            return error
        if isinstance(error, Unavailable):  # Unavailable would wrongly suggest that nothing was sent
            return self._uncertain_failure
        error.outcome_unknown = True
        return error
