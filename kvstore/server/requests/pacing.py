"""Pacing: decides whether a batch (an entry or a read round) may start while earlier ones are in flight.

A batch spends one round trip on the network (raft/round_trip.py), and the rest of its time on work: it uses or waits
for CPUs and disks. Batches can share the network but not the work. So the next batch starts almost at once if the round
trip dominates. If the members are busy, the work takes longer, so fewer and larger batches start, and they cost less
per request. If the work dominates or the round trip is short, only one batch is in flight.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, final

from kvstore.server.requests.linger import Later
from raft.round_trip import IN_FLIGHT_MAX, LONG_SECONDS

NEW_WEIGHT: Final = 0.25  # the weight of the newest batch in the moving average of their durations


@final
class Pacer:
    def __init__(
        self, round_trip: Callable[[], float], now: Callable[[], float], later: Later, wake: Callable[[], None]
    ) -> None:
        """round_trip, now: in seconds. later: the event loop's call_later. wake: called when a wait is over."""
        self._round_trip = round_trip
        self._now = now
        self._later = later
        self._wake = wake
        self._starts: deque[tuple[int, float]] = deque(maxlen=IN_FLIGHT_MAX)  # each batch in flight: number and start
        self._duration = 0.0  # the moving average of the time that a batch is in flight
        self._timer: asyncio.TimerHandle | None = None
        self._is_due = False

    @property
    def is_pipelining(self) -> bool:
        """Whether the round trip is long enough for several batches in flight."""
        return self._round_trip() >= LONG_SECONDS

    def should_wait(self, in_flight: int) -> bool:
        """Whether the next batch should wait, either for `wake` or for a batch to finish."""
        if not in_flight:
            return False
        if in_flight >= IN_FLIGHT_MAX or not self.is_pipelining:
            return True
        if self._is_due or not self._starts:
            return False
        left = self._starts[-1][1] + self._interval() - self._now()
        if left > 0 and self._timer is None:
            self._timer = self._later(left, self._on_timer)
        return left > 0

    def started(self, number: int) -> None:
        """Record that a batch has started. `number` is its log index, or the number of its read round."""
        self._starts.append((number, self._now()))
        self._is_due = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def finished(self, number: int) -> None:
        """Record that the batches up to `number` have finished."""
        while self._starts and self._starts[0][0] <= number:
            self._duration += NEW_WEIGHT * (self._now() - self._starts.popleft()[1] - self._duration)

    def _interval(self) -> float:
        """Return the time between two starts. It exceeds a batch's duration if the work takes three round trips."""
        round_trip = self._round_trip()
        work = max(self._duration - round_trip, 0.0)
        return work * work / (2 * round_trip)

    def _on_timer(self) -> None:
        self._timer = None
        self._is_due = True  # uvloop's timers may be 1 ms early, so the clock is not consulted again
        self._wake()
