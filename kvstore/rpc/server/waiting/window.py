"""Measures how much work of one kind a member finishes promptly, which is how much of it may be in progress.

Work is counted as *weight*: the bytes of the requests, plus CALL_WEIGHT for each. What a unit of weight costs is not
estimated but measured. If a batch of calls takes twice as long as is prompt, the window becomes half of the weight that
was finished meanwhile (Little's law).
"""

import math
from collections.abc import Callable
from typing import Any, Final, NamedTuple, final

# A call is late if it exceeds both of these. So waiting for a slow disk or a distant peer does not make it late.
PROMPT_SECONDS: Final = 0.25
PROMPT_CPU_SECONDS: Final = 0.1  # what the whole process computes meanwhile

CALL_WEIGHT: Final = 1024
UNMEASURED: Final = 64 * CALL_WEIGHT  # the window until there is a measurement
# This is added to each measurement. It makes the windows that compete for the log equal, on all members.
INCREMENT: Final = 2 * CALL_WEIGHT
GROWTH_MAX: Final = 8  # a measurement says little about a load that is more than this many times as high
VALID_SECONDS: Final = 2.0  # an older measurement says little about the next calls
NEEDED_FACTOR: Final = 1.5  # the next batch may take this many times as long as the last
_NS_PER_SECOND: Final = 1e9


class WorkClocks(NamedTuple):
    """Both return nanoseconds."""

    elapsed: Callable[[], int]
    computed: Callable[[], int]

    def now(self) -> float:
        return self.elapsed() / _NS_PER_SECOND


@final
class Window:
    def __init__(self, clocks: WorkClocks, calls_max: int | None = None) -> None:
        """`calls_max` fixes the window, for work that is bounded by its memory and shares the time in slices."""
        self.clocks = clocks
        self._is_fixed = calls_max is not None
        self._measured_at = 0.0
        self._late_at = -math.inf  # when a late batch has last finished
        self._batch_seconds = 0.0  # what the last batch has taken
        self._places: dict[Place, None] = {}  # oldest first
        self._entered = 0  # all the weight that was ever let in
        self.size: float = UNMEASURED if calls_max is None else calls_max * CALL_WEIGHT
        self.used = 0
        self.on_leave: Callable[[], None] | None = None
        self.slow_seconds = math.inf
        # Gets each call that has held its place for longer than that, and its seconds.
        self.on_slow: Callable[[Any, float], None] = lambda call, seconds: None

    def free(self, now: float) -> float:
        """Return the weight that may enter."""
        if not self.used and not self._is_fixed and now - self._measured_at > VALID_SECONDS:
            self.size = UNMEASURED
        return self.size - self.used

    def was_busy(self, since: float) -> bool:
        """Whether work has kept the window small since this time. Otherwise it has only had no time to grow."""
        return self._is_fixed or self._late_at >= since

    def needed_seconds(self, now: float) -> float:
        """Return the time that a call must have left to be worth a place. Below saturation, every call may try."""
        return NEEDED_FACTOR * self._batch_seconds if self.was_busy(now - VALID_SECONDS) else 0.0

    def enter(self, calls: int, weight: int, now: float) -> Place:
        """Count a batch of calls as in progress."""
        call_weight = weight // calls
        place = Place(self, calls, call_weight, now, self.clocks.computed(), self._entered - self.used)
        self._places[place] = None
        self._entered += calls * call_weight
        self.used += calls * call_weight
        return place

    def measure(self, place: Place, now: float) -> None:
        """Resize the window by the time that a finished batch has taken."""
        del self._places[place]
        self._batch_seconds = now - place.since
        if self._is_fixed:
            return
        cpu_seconds = (self.clocks.computed() - place.computed_before) / _NS_PER_SECOND
        lateness = min(self._batch_seconds / PROMPT_SECONDS, cpu_seconds / PROMPT_CPU_SECONDS)
        finished = self._entered - self.used - place.finished_before
        measured = INCREMENT + finished / max(lateness, 1 / GROWTH_MAX)

        if lateness > 1:
            self._late_at = now
        if lateness > 1 or measured > self.size:
            self.size = measured
            self._measured_at = now
        elif now - self._measured_at > VALID_SECONDS:
            # A prompt batch is no reason to hold calls back, so only an unused part of the window is given up.
            needed = GROWTH_MAX * (finished + self.used)
            self.size = max(UNMEASURED, min(self.size, needed))
            self._measured_at = now

    def reclaim(self, before: float) -> None:
        """Free the places that were taken before this time, so that calls which hang cannot block their method."""
        if self._is_fixed:
            return
        for place in [place for place in self._places if place.since < before]:
            while place.calls:
                place.leave()


@final
class Place:
    """The part of a window that one batch of calls holds. Each of the calls leaves it once."""

    __slots__ = ("_call_weight", "_window", "calls", "computed_before", "finished_before", "since")

    def __init__(
        self, window: Window, calls: int, call_weight: int, since: float, computed_before: int, finished_before: int
    ) -> None:
        self._window = window
        self._call_weight = call_weight
        self.calls = calls  # those that have not left
        self.since = since
        self.computed_before = computed_before
        self.finished_before = finished_before

    def leave(self, call: object = None) -> None:
        window = self._window
        now = window.clocks.elapsed() / _NS_PER_SECOND  # `clocks.now` would add a Python call to every request
        if now - self.since > window.slow_seconds and call is not None:
            window.on_slow(call, now - self.since)
        if not self.calls:  # the place has been reclaimed
            return
        window.used -= self._call_weight
        self.calls -= 1
        if not self.calls:
            window.measure(self, now)
        if window.on_leave is not None:
            window.on_leave()
