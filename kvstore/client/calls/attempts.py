"""The attempts of one call: which member gets the next attempt, when, and which error ends the call.

A call has one deadline for all its attempts. For example, a get with the members A, B and C:

    0.0 s   A refuses the connection, so the call moves to B
    1.0 s   B has not responded, so the call is *hedged*: C gets the request too, while B still has it
    1.1 s   C responds, and the attempt at B is cancelled

An attempt passes through these layers, each of which adds one thing:

    _attempt              decides whether the attempt may be hedged
    _hedged_round_trip    races it against a hedge
    _round_trip           logs in again if necessary, and converts the errors
    _send                 checks the feature level if the connection has not reported it
    _send_copies          sends two copies while a member hangs behind a load balancer
    _send_once            makes the RPC

`RetriedCall` is an ordinary read. Its subclasses in kinds.py and keyed_write.py are the other reads, and the writes.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from math import ceil
from typing import TYPE_CHECKING, Final, final

from kvstore.client.calls.context import on_rate_limit
from kvstore.client.calls.endpoint import LOGIN_SECONDS, Connection, Endpoint, SetupTimeout
from kvstore.client.calls.endpoints import EndpointPool, cancellations
from kvstore.client.calls.failover.balancer import send_pair
from kvstore.client.calls.failover.diversions import MAY_FAIL_OVER, Diversions
from kvstore.client.calls.hedge import POLL_SECONDS, Hedge, hedge_delay
from kvstore.client.calls.in_flight import give_up_place
from kvstore.client.calls.level_check import check_level, must_check_level
from kvstore.client.calls.methods import Headers, Method, trace_headers
from kvstore.client.calls.retry_rules import is_refused_by_learner, rate_limit_delay
from kvstore.client.calls.statuses import name_denied_keys, rpc_error, to_client_error
from kvstore.client.errors import (
    CLIENT_CLOSED,
    ClientError,
    DeadlineExceeded,
    NotConnected,
    RateLimited,
    Unavailable,
    UnrelatedCluster,
)

if TYPE_CHECKING:
    from grpc.aio import AioRpcError

# Timeouts are capped at about 30 years, because grpcio treats a deadline after the year 2262 as expired.
_TIMEOUT_SECONDS_MAX: Final = 1e9
_NO_MEMBERS: Final[frozenset[Endpoint]] = frozenset()


@final
@dataclass(frozen=True, slots=True, kw_only=True)
class FirstAttempt[R]:
    """A first attempt that was sent on the fast path, before any `RetriedCall` existed, and has failed or is slow."""

    endpoint: Endpoint
    response: Awaitable[R]
    sent_at: float  # in the loop's time
    may_be_hedged: bool
    idempotency_key: str  # empty if the attempt has none
    cluster_id: int  # the cluster that got the attempt
    has_user: bool  # whether the attempt carried a login token


class RetriedCall[Q, R]:
    """A read, and the base class of writes."""

    # What kind of request this is
    is_write = False
    is_idempotent = True  # applying it twice has the same effect as applying it once
    may_be_hedged = True  # a copy that arrives after the call has returned has no effect
    is_cheap_to_copy = False  # several copies at once do not burden the cluster

    # How the call spends its time
    saves_time_for_retry = True  # even a hedged attempt leaves half of the remaining time for the next member
    waits_for_login = True  # a failed login is retried until the deadline, and not just for `dial_timeout`

    # What `Hedge` reads while an attempt is slow
    is_prompt = False  # a healthy member responds at once, so a slow member is probably faulty
    poll_seconds = POLL_SECONDS  # how often a slow attempt checks whether it can be hedged
    probe_seconds = 0.0  # the minimum time between two probes (cheap queries) of the slow member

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
        self.timeout = min(timeout, _TIMEOUT_SECONDS_MAX)
        self._dial_timeout = dial_timeout
        self._loop = asyncio.get_running_loop()
        self._dialing_since = self._loop.time()  # `dial_timeout` counts from this time
        self._deadline = self._dialing_since + self.timeout
        self.busy_endpoints = _NO_MEMBERS  # members at which an earlier attempt of this call is still pending
        self._was_sent = False  # by any attempt
        self._last_outage: Unavailable | None = None
        self._hedge_count = 0
        self._diversions = Diversions(pool)  # the refusals with which unhealthy members have sent the call elsewhere

    async def run(self, first_attempt: FirstAttempt[R] | None = None) -> R:
        """Make attempts until one has an outcome or the deadline has passed.

        Each hedge runs this method too, concurrently and on the same object, so all runs share one deadline.
        """
        earlier_cancellations = cancellations()
        while True:
            endpoint = first_attempt.endpoint if first_attempt else self._pool.pick(avoid=self.busy_endpoints)
            try:
                if first_attempt is not None:
                    return await self._resume(first_attempt)
                if not self._connection(endpoint).is_ready:
                    await self._connect(endpoint)
                return await self._attempt(endpoint)
            except asyncio.CancelledError:
                if not self._pool.was_cancelled_by_close(earlier_cancellations):
                    raise
                raise Unavailable(CLIENT_CLOSED, outcome_unknown=self.is_write and self._was_sent) from None
            except ClientError as error:
                first_attempt = None  # it has failed, so the next round sends the request itself
                self._note_failure(error, endpoint)
                should_retry = await self._back_off(error, endpoint)
                if should_retry:
                    continue
                name_denied_keys(error, self._request)
                # The call went to a learner only because the voters had failed, so their error is the cause.
                cause = self._last_outage if is_refused_by_learner(error, self._pool) else None
                raise self._error_to_raise(cause or error) from None

    @property
    def _seconds_left(self) -> float:
        """The seconds until the deadline."""
        return max(0.0, self._deadline - self._loop.time())

    def _time_for_member(self, seconds: float) -> float:
        """Return the part of `seconds` to spend on one member: half if there are other members to try, or else all."""
        return seconds / 2 if len(self._pool.endpoints) > 1 else seconds

    # Making one attempt

    def _connection(self, endpoint: Endpoint) -> Connection:
        """Return the connection that the call's method uses."""
        return endpoint

    async def _connect(self, endpoint: Endpoint) -> None:
        seconds_left = self._seconds_left
        login_seconds = seconds_left
        if len(self._pool.endpoints) > 1:
            # A login that hangs must not use up half of a long timeout. The limit grows with the time that the call has
            # taken, so that a login can still succeed if all members are slow.
            elapsed = self.timeout - seconds_left
            login_seconds = min(seconds_left / 2, LOGIN_SECONDS / 2 + elapsed)
        dial_seconds = self._time_for_member(min(self._dial_timeout, seconds_left))
        await self._connection(endpoint).connect(dial_seconds, login_seconds)

    def _attempt(self, endpoint: Endpoint) -> Awaitable[R]:
        if self.may_be_hedged:
            return self._hedged_round_trip(endpoint)
        if self.is_idempotent:
            return self._round_trip(endpoint, self._time_for_member(self._seconds_left))
        return self._round_trip(endpoint, self._seconds_left)

    def _resume(self, first_attempt: FirstAttempt[R]) -> Awaitable[R]:
        """Wait for an attempt that was sent before this object existed, and count the deadline from its start."""
        self._was_sent = True
        self._dialing_since = first_attempt.sent_at
        self._deadline = first_attempt.sent_at + self.timeout
        self.may_be_hedged = first_attempt.may_be_hedged
        if self.may_be_hedged:
            return self._hedged_round_trip(first_attempt.endpoint, first_attempt)
        return self._round_trip(first_attempt.endpoint, self._seconds_left, first_attempt)

    def _hedged_round_trip(self, endpoint: Endpoint, first_attempt: FirstAttempt[R] | None = None) -> Awaitable[R]:
        """Make a round trip. If it is slow, `Hedge` calls `start_hedge`, and the first outcome counts."""
        delay = hedge_delay(self._pool, self.timeout, self.is_cheap_to_copy, self._hedge_count)
        seconds = self._seconds_left
        if self.saves_time_for_retry:
            seconds = self._time_for_member(seconds)
        if delay is None:  # no other member could help
            return self._round_trip(endpoint, seconds, first_attempt)

        sent_at = self._loop.time() if first_attempt is None else first_attempt.sent_at
        hedge = Hedge(self, endpoint, self._pool, self._loop, start_at=sent_at + delay)
        return hedge.race(self._round_trip(endpoint, seconds, first_attempt))

    def start_hedge(self, slow: Endpoint) -> asyncio.Task[R]:
        """Continue the call with the other members in a new task, while the attempt at `slow` is still pending."""
        self._hedge_count += 1
        self.busy_endpoints |= {slow}
        self._pool.failed(slow)
        self._note_unanswered_attempt(slow)
        return asyncio.create_task(self.run())

    async def _round_trip(self, endpoint: Endpoint, seconds: float, first_attempt: FirstAttempt[R] | None = None) -> R:
        """Return the response to `first_attempt` if it is given, or else to a new request. Raises ClientError."""
        if seconds <= 0 and first_attempt is None:
            raise DeadlineExceeded("the deadline expired before the request could be sent")
        # Calls that round to the same millisecond share a timeout header, and repeated headers are much cheaper.
        seconds = ceil(1000 * seconds) / 1000

        first_response = None if first_attempt is None else first_attempt.response
        try:
            send = partial(self._send, endpoint, seconds)
            response = await self._connection(endpoint).call_with_login(send, seconds, sent=first_response)
        except rpc_error() as failure:
            raise self._on_rpc_error(failure, endpoint) from None

        self._pool.succeeded(endpoint)
        # The first responses show whether the endpoint is a load balancer, provided that they share a connection.
        if endpoint.balancer.samples_left and self._connection(endpoint) is endpoint:
            endpoint.balancer.sample(response)
        return response

    def _send(self, endpoint: Endpoint, seconds: float) -> Awaitable[R]:
        if must_check_level(self._request, endpoint):
            return self._check_level_and_send(endpoint, seconds)
        return self._send_copies(endpoint, seconds)

    async def _check_level_and_send(self, endpoint: Endpoint, seconds: float) -> R:
        await check_level(endpoint, seconds)
        return await self._send_copies(endpoint, min(seconds, self._seconds_left))

    def _send_copies(self, endpoint: Endpoint, seconds: float) -> Awaitable[R]:
        """Send the request. While a member hangs behind a load balancer, send two copies, so that one gets past it."""
        self._was_sent = True
        if self.may_be_hedged and endpoint.balancer.has_hung_member():
            send_copy = partial(self._send_once, endpoint, seconds)
            return send_pair(send_copy, on_uncertain=partial(self._note_unanswered_attempt, endpoint))
        return self._send_once(endpoint, seconds)

    def _send_once(self, endpoint: Endpoint, seconds: float) -> Awaitable[R]:
        return self._method(endpoint)(self._request, timeout=seconds, metadata=self._headers())

    def _headers(self) -> Headers:
        headers = trace_headers()
        if self._diversions.are_allowed:
            return [*(headers or ()), MAY_FAIL_OVER]
        return headers

    # After a failed attempt

    def _note_failure(self, error: ClientError, endpoint: Endpoint) -> None:
        """Avoid an endpoint that cannot serve the call, and restart `dial_timeout` if the connection itself works."""
        if isinstance(error, Unavailable):
            self._last_outage = error
            # A proxy keeps its connection while the cluster behind it is replaced.
            endpoint.link.level = 0
            if not isinstance(error, DeadlineExceeded | NotConnected):
                self._connection(endpoint).link.origin = 0
        if isinstance(error, Unavailable) or is_refused_by_learner(error, self._pool):
            self._pool.failed(endpoint)

        if not self._connection(endpoint).is_connected:
            return
        is_failed_setup = isinstance(error, NotConnected)  # the channel itself is connected
        counts_as_dialing = isinstance(error, UnrelatedCluster) or (is_failed_setup and not self.waits_for_login)
        if not counts_as_dialing:
            self._dialing_since = self._loop.time()

    async def _back_off(self, error: ClientError, endpoint: Endpoint) -> bool:
        """Wait until the next attempt is due. Returns False if the call must not be retried."""
        # An unhealthy member may have refused the call in order to divert it. Connecting to a healthier member may then
        # take a quarter of the remaining time, and there is no backoff.
        is_diverted = await self._diversions.move_if_diverted(error, endpoint, self._seconds_left / 4)
        if is_diverted and not self._pool.is_closed:
            return await self._sleep_within_deadline(0.0)

        delay = self._plan_retry(error, endpoint)
        if delay is None:
            return False
        return await self._sleep_within_deadline(delay)

    async def _sleep_within_deadline(self, seconds: float) -> bool:
        """Sleep, but at most until the deadline. Returns whether any time is left."""
        seconds_left = self._seconds_left
        await asyncio.sleep(min(seconds, seconds_left))
        return seconds < seconds_left and self._seconds_left > 0  # uvloop's timers may fire a little early

    def _plan_retry(self, error: ClientError, endpoint: Endpoint) -> float | None:
        """Return the seconds until the next attempt, or None if the error ends the call."""
        seconds_left = self._seconds_left
        if isinstance(error, RateLimited):
            notify_caller = on_rate_limit.get()
            notify_caller()
            give_up_place()  # a full queue is reported like this too, and it takes other calls to drain it
            return rate_limit_delay(error, seconds_left)

        if not seconds_left or self._pool.is_closed:
            return None
        if not self._may_retry(error):
            return None
        return self._pool.wait_seconds(self.busy_endpoints)

    def _may_retry(self, error: ClientError) -> bool:
        if isinstance(error, SetupTimeout):  # it had only a part of the call's time
            return True
        if isinstance(error, NotConnected):
            return self._loop.time() < self._dialing_since + self._dial_timeout
        return isinstance(error, Unavailable) or is_refused_by_learner(error, self._pool)

    # Hooks for writes, which must know whether an attempt may have been applied

    def _note_unanswered_attempt(self, endpoint: Endpoint) -> None:
        """Note that the call may end without the response to one of its attempts."""

    def _on_rpc_error(self, failure: AioRpcError, endpoint: Endpoint) -> ClientError:
        return to_client_error(failure, endpoint.url, mutation=False)

    def _error_to_raise(self, error: ClientError) -> ClientError:
        """Return the error to raise to the caller, given the error of the last attempt."""
        return error
