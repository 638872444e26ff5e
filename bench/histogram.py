"""A histogram of durations. Each bucket is 1 % wider than the previous one, so a few thousand cover any duration."""

import math
from collections import defaultdict
from collections.abc import Iterable

GROWTH = 1.01
SCALE = 1 / math.log(GROWTH)
SECONDS_MIN = 1e-9


class Histogram:
    """Counts durations with `record(seconds)`, and returns percentiles with `percentile(99)`."""

    def __init__(self) -> None:
        self.buckets: defaultdict[int, int] = defaultdict(int)

    def record(self, seconds: float) -> None:
        self.buckets[math.floor(math.log(max(seconds, SECONDS_MIN)) * SCALE)] += 1

    @property
    def count(self) -> int:
        return sum(self.buckets.values())

    def percentile(self, percent: float) -> float:
        """Return a percentile in seconds, accurate to 1 %, or NaN if the histogram is empty."""
        return self.percentiles([percent])[0]

    def percentiles(self, percents: Iterable[float]) -> list[float]:
        """Return several percentiles in one pass. `percents` must be in ascending order."""
        ordered = sorted(self.buckets.items())
        found = []
        place = -1
        below = 0
        total = self.count
        for percent in percents:
            while below < max(1, math.ceil(total * percent / 100)) and place + 1 < len(ordered):
                place += 1
                below += ordered[place][1]
            found.append(GROWTH ** (ordered[place][0] + 0.5) if total else math.nan)
        return found
