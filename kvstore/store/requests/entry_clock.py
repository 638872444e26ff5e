"""The time that the leader writes into each entry.

The applier never reads a clock but uses the time of the entry, so all members agree on the time. The entry time never
goes back. It is the time of the previous entry plus the time elapsed since on a monotonic clock. No single wall clock
can change it. It drifts towards the time that a majority of the voters confirms (store/clocks/clocks.py), by running at
most 10 % faster or slower than real time.

A new leader may also make the time jump forward, because the cluster may have been down for a night. Jumps end as soon
as a majority has agreed on the time in that leader's term. After that, only an operator or --single-clock causes one.
"""

from collections.abc import Callable
from typing import Final, NamedTuple, final

SLEW_DIVISOR: Final = 10  # an adjustment is at most a tenth of the time since the last one
# Maximum size of one clock adjustment. Entry times never decrease, so after a backward adjustment they stand still
# until the clock catches up. A small limit keeps that pause short.
SLEW_MAX_NS: Final = 100_000_000
SKEW_MAX_NS: Final = 1_000_000_000  # clocks count as agreeing if they differ by no more than this

Nanoseconds = Callable[[], int]


class Bounds(NamedTuple):
    """Time bounds: a majority of the voters' clocks is at or after `earliest`, and a majority at or before `latest`."""

    earliest: int
    latest: int

    @classmethod
    def of(cls, clocks: list[int], voters: int) -> Bounds | None:
        """Return the bounds that these clocks of voters confirm, or None if they are not a majority."""
        quorum = voters // 2 + 1
        if len(clocks) < quorum:
            return None
        clocks = sorted(clocks)
        # With three voters, the clocks [1, 5, 9] give (5, 5). If only [1, 9] are known, they give (1, 9).
        return cls(earliest=clocks[-quorum], latest=clocks[quorum - 1])

    @property
    def is_agreed(self) -> bool:
        return self.latest - self.earliest <= SKEW_MAX_NS

    def nearest(self, time: int) -> int:
        return min(max(time, self.earliest), self.latest)


@final
class EntryClock:
    """The clock for entry times. It runs on every member, so a new leader knows the time since the last entry."""

    def __init__(self, monotonic: Nanoseconds) -> None:
        self._monotonic = monotonic
        self._steered_at = monotonic()
        self._base = -self._steered_at  # the entry time minus the monotonic time
        self._last = 0  # the last result of `stamp`
        self._agreed_term = 0  # the latest term in which this member led and a majority agreed on the time

    def stamp(self, applied_time: int) -> int:
        """Advance the clock beyond the previous stamp and `applied_time` (that of the last entry), and return it."""
        now = self._monotonic()
        if applied_time > self._last:
            self._last = applied_time
            self._base = max(self._base, applied_time - now)
        self._last = max(self._base + now, self._last + 1)
        return self._last

    def advance_to(self, time: int) -> None:
        """Move the clock forward to `time`, unless it is beyond that already."""
        self.stamp(time)

    def steer(self, bounds: Bounds, led_term: int) -> None:
        """Move towards the bounds. led_term: the term in which this member leads; 0 if it does not."""
        now = self._monotonic()
        adjustment_max = min((now - self._steered_at) // SLEW_DIVISOR, SLEW_MAX_NS)
        time = self._base + now
        deviation = bounds.nearest(time) - time
        time += max(-adjustment_max, min(adjustment_max, deviation))

        if led_term > self._agreed_term:  # a new leader may jump forward
            time = max(time, bounds.earliest)
            if bounds.is_agreed:
                self._agreed_term = led_term
        self._base = time - now
        self._steered_at = now
