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
    """The number of live keys in each block of the interval [low, high)."""

    def __init__(self, low: bytes, high: bytes, ended: "Callable[[KeyCounts, int], None]") -> None:
        """`ended(self, rows_scanned)` is called when the counting scan finishes."""
        self._ended = ended
        self.low = low
        self.high = high
        self._lows: list[bytes] = [low]  # where each block begins
        self._counts: list[int] = [0]
        self._waiting: list[tuple[bytes, int]] | None = []  # changes committed during the counting scan; None after it
        self._large: set[bytes] = set()  # the first rows of the blocks that must be split
        self.dropped = False  # whether too much has changed during the counting scan for its result to be used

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
        waiting = self._waiting or []
        self._waiting = None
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
        before = bisect_right(self._lows, low) - 1
        after = bisect_left(self._lows, high)
        parts = []
        if before > 0:
            parts.append(self._blocks(0, before))
        if after < len(self._lows):
            parts.append(self._blocks(after, len(self._lows)))
        return parts

    def _blocks(self, first: int, end: int) -> "KeyCounts":
        """Return a copy that has only the blocks [first, end)."""
        part = KeyCounts(self._lows[first], self._start_of(end), self._ended)
        part._lows = self._lows[first:end]
        part._counts = self._counts[first:end]
        part._waiting = None
        return part

    def _start_of(self, block: int) -> bytes:
        """Return the row at which a block begins. The block after the last one begins at `high`."""
        return self._lows[block] if block < len(self._lows) else self.high

    def commit(self, engine: Engine, changes: Sequence[tuple[bytes, int]]) -> None:
        """Update the counts. `changes` has a (row, 1) for each created row and a (row, -1) for each deleted row."""
        if self._waiting is not None:
            self._waiting += changes
            if len(self._waiting) > WAITING_MAX:
                self.dropped = True
            return

        for row, change in changes:
            self._add(row, change)
        for low in self._large:
            self._split(engine, low)
        self._large.clear()

    def _add(self, row: bytes, change: int) -> None:
        if not self.low <= row < self.high:
            return
        block = bisect_right(self._lows, row) - 1
        self._counts[block] += change
        if self._counts[block] > BLOCK_MAX:
            self._large.add(self._lows[block])
        elif not self._counts[block] and len(self._lows) > 1:
            # Merge an empty block into the previous block. The first block is merged into the next one instead.
            del self._counts[block]
            del self._lows[max(block, 1)]

    def _split(self, engine: Engine, low: bytes) -> None:
        block = bisect_left(self._lows, low)
        if block == len(self._lows) or self._lows[block] != low:
            return  # the same commit has emptied the block

        scan = engine.scan(low, self._start_of(block + 1))
        lows: list[bytes] = []
        counts: list[int] = []
        while rows := scan.keys(_CHUNK):
            lows.append(rows[0])
            counts.append(len(rows))
        lows[:1] = [low]
        self._lows[block : block + 1] = lows
        self._counts[block : block + 1] = counts

    def count(self, engine: Engine, low: bytes, high: bytes) -> int:
        """Return the current number of keys in [low, high), which must lie within the cached interval."""
        lows = self._lows
        first = bisect_left(lows, low)
        end = len(lows) if high >= self.high else bisect_right(lows, high) - 1
        if first >= end:
            return _walk(engine, low, high)

        before = _walk(engine, low, lows[first])
        between = sum(self._counts[first:end])
        after = _walk(engine, lows[end], high) if end < len(lows) else 0
        return before + between + after


def _walk(engine: Engine, low: bytes, high: bytes) -> int:
    if low >= high:
        return 0
    scan = engine.scan(low, high)
    count = 0
    while rows := scan.keys(_CHUNK):
        count += len(rows)
    return count
