"""Hedged requests: while an attempt is slow, further attempts run concurrently on other members.

A paused or partitioned member never responds, so the next member gets the request as well, and the first outcome
counts. The slow attempt is not cancelled, because then a cluster that is merely slow would complete no attempt at all.
Each member has at most one attempt of a call at a time. If the client has only one endpoint, that endpoint gets further
attempts only while it is a load balancer with a hung member behind it (failover/balancer.py).

The slow attempt stays in its caller's task, and all hedges of a client share one timer. A task and a timer for each
attempt would cost more than the attempt itself, and hardly any attempt is slow.
"""

import asyncio
from collections.abc import Awaitable
from typing import Any, Final, Protocol, cast, final

from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.failover import balancer
from kvstore.client.calls.retry_rules import is_final_error

ATTEMPT_SECONDS: Final = 1.0  # delay before trying the next member; equal to the shortest election timeout
ATTEMPTS_MIN: Final = 4  # an attempt that has used 1/ATTEMPTS_MIN of the call's timeout counts as slow
HEDGES_MAX: Final = 100  # maximum number of hedged attempts per call; they nest, so this bounds the recursion depth
POLL_SECONDS: Final = 0.1  # polling interval while no other member can take an attempt of this call


def slow_seconds(timeout: float) -> float:
    """Return the number of seconds after which an attempt counts as slow, given the call's timeout."""
    share = timeout / ATTEMPTS_MIN
    # This runs for most calls, and a conditional expression is faster than `min`.
    return share if share < ATTEMPT_SECONDS else ATTEMPT_SECONDS


def hedge_delay(pool: EndpointPool, timeout: float, is_cheap_to_copy: bool, earlier_hedges: int = 0) -> float | None:
    """Return the seconds after which an attempt that is safe to repeat is hedged, or None if it never is."""
    if len(pool.endpoints) > 1:
        would_help = True
        hedges_max = HEDGES_MAX
    elif pool.preferred.balancer.has_hung_member():
        would_help = is_cheap_to_copy  # each attempt already goes through the load balancer twice
        hedges_max = balancer.HEDGES_MAX
    else:
        would_help = pool.may_have_alternative  # the only endpoint may turn out to be a load balancer
        hedges_max = balancer.HEDGES_MAX

    if would_help and earlier_hedges < hedges_max:
        return slow_seconds(timeout)
    return None


class Hedged(Protocol):
    """The part of a call that `Hedge` uses."""

    is_idempotent: bool
    is_prompt: bool  # a healthy member responds at once
    poll_seconds: float  # how often to check whether a second attempt would help
    probe_seconds: float  # the minimum time between two probes of the slow member
    busy_endpoints: frozenset[Endpoint]  # where earlier attempts are still pending

    def start_hedge(self, slow: Endpoint) -> asyncio.Task[Any]:
        """Continue with the other members in a new task."""


@final
class Hedge:
    """Starts a second attempt after a delay, and interrupts the slow first attempt if the second gets the result."""

    def __init__(
        self, call: Hedged, endpoint: Endpoint, pool: EndpointPool, loop: asyncio.AbstractEventLoop, start_at: float
    ) -> None:
        self._second_attempt: asyncio.Task[Any] | None = None
        self._is_waiting = True  # the caller still awaits the slow attempt
        self._has_cancelled_caller = False
        caller = asyncio.current_task(loop)
        assert caller is not None
        self._caller = caller
        self._earlier_cancellations = caller.cancelling()
        self._call = call
        self._endpoint = endpoint
        self._pool = pool
        self._timer_key = pool.timers.add(self, start_at)  # calls `expire` at that time

    async def race[T](self, first_attempt: Awaitable[T]) -> T:
        """Return or raise the outcome of whichever attempt settles the call."""
        try:
            response = await first_attempt
        except BaseException as error:
            has_second_won = self._stop_waiting()  # if so, `error` is the cancellation that ended this wait
            if self._second_attempt is None:
                raise
            if not has_second_won and self._is_final(error):
                raise
            self._call.busy_endpoints -= {self._endpoint}
            return cast(T, await self._second_attempt)
        else:
            self._stop_waiting()
            return response
        finally:
            if self._second_attempt is not None:
                self._second_attempt.cancel()

    def expire(self) -> None:
        """Start the second attempt, or check again later. The pool's timers and the endpoint's budget call this."""
        self._unschedule()
        if not self._would_help():
            next_check_at = self._caller.get_loop().time() + self._call.poll_seconds
            self._timer_key = self._pool.timers.add(self, next_check_at)
            if self._call.is_prompt:
                self._endpoint.hedge_budget.notify_of_room(self)
            return

        self._second_attempt = self._call.start_hedge(self._endpoint)
        if self._call.is_prompt:
            self._endpoint.hedge_budget.charge(self._second_attempt)
        self._second_attempt.add_done_callback(self._on_second_attempt_done)

    def _unschedule(self) -> None:
        self._pool.timers.remove(self, self._timer_key)
        self._endpoint.hedge_budget.withdraw(self)

    def _would_help(self) -> bool:
        """Return whether to start the second attempt now.

        A limited number of prompt calls may try another endpoint just because they are slow. In all other cases,
        probes must first show that the member hangs.
        """
        other_endpoints = len(self._pool.endpoints) - 1
        if other_endpoints:
            if len(self._call.busy_endpoints) >= other_endpoints:
                return False
            if self._call.is_prompt and self._endpoint.hedge_budget.has_room:
                return True
        return self._pool.probe_for_hang(self._endpoint, self._call.probe_seconds)

    def _is_final(self, error: BaseException) -> bool:
        """Return whether the error is the call's result, so that no other attempt is worth waiting for."""
        return is_final_error(error, self._call.is_idempotent)

    def _on_second_attempt_done(self, task: asyncio.Task[Any]) -> None:
        """If the second attempt has settled the call, cancel the caller's wait for the slow attempt."""
        error = None if task.cancelled() else task.exception()
        if not self._is_waiting:
            return
        if error is None or self._is_final(error):
            self._has_cancelled_caller = True
            self._caller.cancel()

    def _stop_waiting(self) -> bool:
        """Stop the timer once the slow attempt has ended.

        Returns True if this hedge has cancelled the caller's task, and nothing else has cancelled it as well.
        """
        self._is_waiting = False
        self._unschedule()
        if not self._has_cancelled_caller:
            return False

        # Withdraw this hedge's cancellation, as `asyncio.timeout` does. A cancellation from elsewhere must still reach
        # the caller.
        cancellations = self._caller.uncancel()
        return cancellations <= self._earlier_cancellations
