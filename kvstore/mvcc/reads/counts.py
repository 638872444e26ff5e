"""KeyCounts: how many live keys there are in an interval, without walking over all of them.

    count of [low, high)  =  the keys from low to the first block's beginning, walked
                           + the numbers of the blocks in between
                           + the keys from the end of the last block to high, walked

A *walk* is a scan that counts keys. Even one page of a listing needs a walk, since its response has the total count. A
long walk caches its result in *blocks*, which are runs of adjacent keys with one count each (`walked`). Each commit
then updates these counts, so they always match the current state. Bulk changes of `latest` (a big delete, a large
revoke, an installed snapshot) discard the blocks that they touch, and the next long count walks those keys again.

This is only a cache: without it, counts take longer. All bounds are keys of rows.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from typing import Final, final

from kvstore.mvcc.engine import Engine

WALKED_MIN: Final = 5_000  # minimum number of keys for a count to be cached; fewer are quick to count
COUNTS_MAX: Final = 8  # maximum number of intervals with cached counts
BLOCK_MAX: Final = 2048  # maximum number of keys per block (a run of adjacent keys with one cached count)
# Maximum number of key changes during a counting scan before its result is discarded. Applying this many takes 5 ms.
WAITING_MAX: Final = 10_000
_CHUNK: Final = 256


@final
class KeyCounts:
    def __init__(self, low: bytes, high: bytes, ended: "Callable[[KeyCounts, int], None]") -> None:
        """`ended(self, rows_scanned)` is called when the counting scan finishes."""
        self._ended = ended
        self.low = low
        self.high = high
        self._lows: list[bytes] = [low]  # where each block begins
        self._counts: list[int] = [0]
        self._waiting: list[tuple[bytes, int]] | None = []  # changes committed during the counting scan; None after it
        self._large: set[bytes] = set()  # the first rows of the blocks that must be split
        self.dropped = False

    def walked(self, rows: list[bytes]) -> None:
        """Add rows from the counting scan to the counts. The rows must be consecutive and in order."""
        if self._counts[-1]:
            self._lows.append(rows[0])
            self._counts.append(0)
        self._counts[-1] += len(rows)

    def end(self, passed: int) -> None:
        """Finish the counting scan. `passed` is the number of rows scanned, or 0 if the scan was abandoned."""
        self._ended(self, passed)

    def use(self) -> None:
        """Apply the changes that were committed during the counting scan, so that the counts are current."""
        waiting, self._waiting = self._waiting or [], None
        for row, change in waiting:
            self._add(row, change)

    def covers(self, low: bytes, high: bytes) -> bool:
        return self.low <= low and high <= self.high

    def overlaps(self, low: bytes, high: bytes) -> bool:
        return low < self.high and self.low < high

    def outside(self, low: bytes, high: bytes) -> "list[KeyCounts]":
        """Return the cached counts that lie entirely outside [low, high). The counting scan must have finished."""
        if not self.overlaps(low, high):
            return [self]
        before, after = bisect_right(self._lows, low) - 1, bisect_left(self._lows, high)
        return [self._blocks(first, end) for first, end in ((0, before), (after, len(self._lows))) if first < end]

    def _blocks(self, first: int, end: int) -> "KeyCounts":
        part = KeyCounts(self._lows[first], self._lows[end] if end < len(self._lows) else self.high, self._ended)
        part._lows, part._counts, part._waiting = self._lows[first:end], self._counts[first:end], None
        return part

    def commit(self, engine: Engine, changes: Sequence[tuple[bytes, int]]) -> None:
        """Update the counts. `changes` has a (row, 1) for each created row and a (row, -1) for each deleted row."""
        if self._waiting is not None:
            self._waiting += changes
            self.dropped = self.dropped or len(self._waiting) > WAITING_MAX
            return
        for row, change in changes:
            self._add(row, change)
        for low in self._large:
            self._split(engine, low)
        self._large.clear()

    def _add(self, row: bytes, change: int) -> None:
        if not self.low <= row < self.high:
            return
        at = bisect_right(self._lows, row) - 1
        self._counts[at] += change
        if self._counts[at] > BLOCK_MAX:
            self._large.add(self._lows[at])
        elif not self._counts[at] and len(self._lows) > 1:
            # Merge an empty block into the previous block. The first block is merged into the next one instead.
            del self._counts[at]
            del self._lows[max(at, 1)]

    def _split(self, engine: Engine, low: bytes) -> None:
        at = bisect_left(self._lows, low)
        if at == len(self._lows) or self._lows[at] != low:
            return  # the same commit has emptied the block
        high = self._lows[at + 1] if at + 1 < len(self._lows) else self.high
        scan = engine.scan(low, high)
        lows: list[bytes] = []
        counts: list[int] = []
        while rows := scan.keys(_CHUNK):
            lows.append(rows[0])
            counts.append(len(rows))
        lows[:1] = [low]
        self._lows[at : at + 1] = lows
        self._counts[at : at + 1] = counts

    def count(self, engine: Engine, low: bytes, high: bytes) -> int:
        """Return the current number of keys in [low, high), which must lie within the cached interval."""
        lows = self._lows
        first = bisect_left(lows, low)
        end = len(lows) if high >= self.high else bisect_right(lows, high) - 1
        if first >= end:
            return _walk(engine, low, high)
        between = sum(self._counts[first:end])
        behind = _walk(engine, lows[end], high) if end < len(lows) else 0
        return _walk(engine, low, lows[first]) + between + behind


def _walk(engine: Engine, low: bytes, high: bytes) -> int:
    if low >= high:
        return 0
    scan = engine.scan(low, high)
    passed = 0
    while rows := scan.keys(_CHUNK):
        passed += len(rows)
    return passed
