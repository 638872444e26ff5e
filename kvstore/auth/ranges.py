"""A set of keys stored as disjoint intervals, so that one lookup tells whether it covers a whole range."""

from bisect import bisect_right
from collections.abc import Iterable
from typing import final

Interval = tuple[bytes, bytes | None]  # [low, high); None: no upper end


@final
class Ranges:
    __slots__ = ("_highs", "_lows")

    def __init__(self, intervals: Iterable[Interval]) -> None:
        lows: list[bytes] = []
        highs: list[bytes | None] = []
        for low, high in sorted(intervals, key=lambda interval: interval[0]):
            if high is not None and high <= low:
                continue
            if lows and (highs[-1] is None or low <= highs[-1]):
                # Adjacent intervals are joined: two permissions together may cover a range that neither covers alone.
                top = highs[-1]
                highs[-1] = None if top is None or high is None else max(top, high)
            else:
                lows.append(low)
                highs.append(high)
        self._lows = lows
        self._highs = highs

    def covers(self, low: bytes, high: bytes | None) -> bool:
        """Whether the set covers [low, high). As in etcd, an empty range is treated as the single key `low`."""
        at = bisect_right(self._lows, low) - 1
        if at < 0:
            return False
        top = self._highs[at]
        if high is None:
            return top is None
        return top is None or (low < top and high <= top)

    def within(self, low: bytes, high: bytes | None) -> list[Interval]:
        """Return the parts of [low, high) that are in the set, in order."""
        parts: list[Interval] = []
        for at in range(max(bisect_right(self._lows, low) - 1, 0), len(self._lows)):
            start = max(low, self._lows[at])
            top = self._highs[at]
            if high is not None and start >= high:
                break
            if top is None or start < top:
                parts.append((start, min([end for end in (top, high) if end is not None], default=None)))
        return parts

    def end_of(self, key: bytes) -> bytes | None:
        """Return the upper bound of the interval that holds the key. The key must be in the set."""
        return self._highs[bisect_right(self._lows, key) - 1]

    @property
    def is_everything(self) -> bool:
        return self.covers(b"\0", None)
