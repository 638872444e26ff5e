"""A set of keys stored as disjoint intervals, so that one lookup tells whether it covers a whole range."""

from bisect import bisect_right
from collections.abc import Iterable
from typing import final

Interval = tuple[bytes, bytes | None]  # [low, high), where a `high` of None means no upper end


@final
class Ranges:
    __slots__ = ("_highs", "_lows")

    def __init__(self, intervals: Iterable[Interval]) -> None:
        self._lows: list[bytes] = []
        self._highs: list[bytes | None] = []
        for low, high in sorted(intervals, key=lambda interval: interval[0]):
            if _is_below(low, high):
                self._append(low, high)

    def _append(self, low: bytes, high: bytes | None) -> None:
        """Add an interval that begins no earlier than the last one, and join the two if they touch.

        They must be joined, because two permissions together may cover a range that neither covers alone.
        """
        if self._highs:
            last_high = self._highs[-1]
            if last_high is None:
                return
            if low <= last_high:
                if _is_below(last_high, high):
                    self._highs[-1] = high
                return
        self._lows.append(low)
        self._highs.append(high)

    def covers(self, low: bytes, high: bytes | None) -> bool:
        """Whether the set covers [low, high). As in etcd, an empty range is treated as the single key `low`."""
        index = bisect_right(self._lows, low) - 1  # the last interval that begins at or before `low`
        if index < 0:
            return False
        end = self._highs[index]
        if end is None:
            return True
        if high is None:
            return False
        return low < end and high <= end

    def within(self, low: bytes, high: bytes | None) -> list[Interval]:
        """Return the parts of [low, high) that are in the set, in order."""
        parts: list[Interval] = []
        first = max(bisect_right(self._lows, low) - 1, 0)
        for index in range(first, len(self._lows)):
            start = max(low, self._lows[index])
            if not _is_below(start, high):
                break
            end = _lower_end(self._highs[index], high)
            if _is_below(start, end):
                parts.append((start, end))
        return parts

    def end_of(self, key: bytes) -> bytes | None:
        """Return the upper bound of the interval that holds the key. The key must be in the set."""
        return self._highs[bisect_right(self._lows, key) - 1]

    @property
    def is_everything(self) -> bool:
        return self.covers(b"\0", None)  # a key cannot be empty, so this is the lowest one


def _is_below(key: bytes, end: bytes | None) -> bool:
    return end is None or key < end


def _lower_end(first: bytes | None, second: bytes | None) -> bytes | None:
    if first is None:
        return second
    if second is None:
        return first
    return min(first, second)
