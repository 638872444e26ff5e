"""Hedged requests: while an attempt is slow, further attempts run concurrently on other members.

A paused or partitioned member never responds, so the next member gets the request as well, and the first outcome
counts. The slow attempt is not cancelled, because then a cluster that is merely slow would complete no attempt at all.
Each member has at most one attempt of a call at a time. If the client has only one endpoint, that endpoint gets further
attempts only while it is a load balancer with a hung member behind it (hangs.py).

The slow attempt stays in its caller's task, and all hedges of a client share one timer. A task and a timer for each
attempt would cost more than the attempt itself, and hardly any attempt is slow.
"""

import asyncio
from typing import Any, Final, Protocol, final

from kvstore.client.calls.endpoint import Endpoint
from kvstore.rpc.wire.deadlines import Deadlines

ATTEMPT_SECONDS: Final = 1.0  # delay before trying the next member; equal to the shortest election timeout
ATTEMPTS_MIN: Final = 4  # an attempt that has used 1/ATTEMPTS_MIN of the call's timeout counts as slow
HEDGES_MAX: Final = 100  # maximum number of hedged attempts per call; they nest, so this bounds the recursion depth
POLL_SECONDS: Final = 0.1  # polling interval while no other member can take an attempt of this call


def slow_seconds(timeout: float) -> float:
    """Return the number of seconds after which an attempt counts as slow, given the call's timeout."""
    share = timeout / ATTEMPTS_MIN
    # This runs for most calls, and a conditional expression is faster than `min`.
    return share if share < ATTEMPT_SECONDS else ATTEMPT_SECONDS


class Hedged(Protocol):
    """The part of a call that `Hedge` uses."""

    poll_seconds: float

    def start_hedge(self, slow: Endpoint) -> "asyncio.Task[Any] | None":
        """Continue with the other members in a new task, or return None if none of them is free."""

    def is_final_error(self, error: BaseException) -> bool:
        """Return whether the error is the call's final result, so that no other attempt is worth waiting for."""


@final
class Hedge:
    """Starts a second attempt after a delay, and interrupts the slow first attempt if the second gets the result."""

    def __init__(
        self, call: Hedged, endpoint: Endpoint, loop: asyncio.AbstractEventLoop, timers: Deadlines, start_at: float
    ) -> None:
        self.task: asyncio.Task[Any] | None = None  # the second attempt, once it has begun
        self._is_waiting = True  # the caller still awaits the slow attempt
        self._has_interrupted = False
        caller = asyncio.current_task(loop)
        assert caller is not None
        self._caller = caller
        self._earlier_cancellations = caller.cancelling()
        self._call = call
        self._endpoint = endpoint
        self._timers = timers
        self._timer_key = timers.add(self, start_at)

    def expire(self) -> None:
        """Start the second attempt, or try again later. The timers call this when the delay is over."""
        self.task = self._call.start_hedge(self._endpoint)
        if self.task is None:
            self._timer_key = self._timers.add(self, self._caller.get_loop().time() + self._call.poll_seconds)
        else:
            self.task.add_done_callback(self._done)

    def _done(self, task: "asyncio.Task[Any]") -> None:
        """If the second attempt has settled the call, cancel the caller's wait for the slow attempt."""
        error = None if task.cancelled() else task.exception()
        if not self._is_waiting:
            return
        if error is None or self._call.is_final_error(error):
            self._has_interrupted = True
            self._caller.cancel()

    def stop_waiting(self) -> bool:
        """Stop the timer once the slow attempt has ended.

        Returns True if this hedge has cancelled the caller's task, and nothing else has cancelled it as well.
        """
        self._is_waiting = False
        self._timers.remove(self, self._timer_key)
        if not self._has_interrupted:
            return False

        # Withdraw this hedge's cancellation, as `asyncio.timeout` does. A cancellation from elsewhere must still reach
        # the caller.
        cancellations = self._caller.uncancel()
        return cancellations <= self._earlier_cancellations
