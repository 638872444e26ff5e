"""KeyCounts: how many live keys there are in an interval, without walking over all of them.

    count of [low, high)  =  the keys from low to the first block's beginning, walked
                           + the numbers of the blocks in between
                           + the keys from the end of the last block to high, walked

A *walk* is a scan that counts keys. Even one page of a listing needs a walk, since its response has the total count. A
long walk caches its result in *blocks*, which are runs of adjacent keys with one count each (`walked`). Each commit
then updates these counts, so they always match the current state. Bulk changes of `latest` (a big delete, a large
revoke, an installed snapshot) discard the blocks that they touch, and the next long count walks those keys again.

For example, blocks begin at a, f, m and t. A count of [c, p) scans c to f and m to p, and adds the count of block f.

This is only a cache: without it, counts take longer. All bounds are keys of rows.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from typing import Final, final

from kvstore.mvcc.engine import Engine

WALKED_MIN: Final = 5_000  # minimum number of keys for a count to be cached; fewer are quick to count
COUNTS_MAX: Final = 8  # maximum number of intervals with cached counts
BLOCK_MAX: Final = 2048  # maximum number of keys per block (a run of adjacent keys with one cached count)
# Maximum number of key changes during a walk before its result is discarded. Applying this many takes 5 ms.
WAITING_MAX: Final = 10_000
_CHUNK: Final = 256


@final
class KeyCounts:
    """The number of live keys in each block of the interval [low, high)."""

    def __init__(self, low: bytes, high: bytes, on_walk_end: "Callable[[KeyCounts, int], None]") -> None:
        """`on_walk_end(self, rows_scanned)` is called when the walk finishes."""
        self._on_walk_end = on_walk_end
        self.low = low
        self.high = high
        self._block_starts: list[bytes] = [low]  # where each block begins
        self._block_counts: list[int] = [0]
        self._is_walking = True
        self._pending_changes: list[tuple[bytes, int]] = []  # changes committed during the walk
        self._blocks_to_split: set[bytes] = set()  # the first rows of the blocks that exceed BLOCK_MAX
        self.is_outdated = False  # whether too much has changed during the walk for its result to be used

    def walked(self, rows: list[bytes]) -> None:
        """Add the walk's next rows as one block. The rows must be consecutive and in order."""
        if self._block_counts[-1]:  # only the first call finds an empty block to fill
            self._block_starts.append(rows[0])
            self._block_counts.append(0)
        self._block_counts[-1] += len(rows)

    def end(self, rows_scanned: int) -> None:
        """Finish the walk. `rows_scanned` is 0 if the walk was abandoned."""
        self._on_walk_end(self, rows_scanned)

    def apply_pending_changes(self) -> None:
        """Apply the changes that were committed during the walk, so that the counts are current."""
        for row, delta in self._pending_changes:
            self._adjust_count(row, delta)
        self._pending_changes = []
        self._is_walking = False

    def covers(self, low: bytes, high: bytes) -> bool:
        return self.low <= low and high <= self.high

    def overlaps(self, low: bytes, high: bytes) -> bool:
        return low < self.high and self.low < high

    def outside(self, low: bytes, high: bytes) -> "list[KeyCounts]":
        """Return the cached counts that lie entirely outside [low, high). The walk must have finished."""
        if not self.overlaps(low, high):
            return [self]
        first_overlapping = bisect_right(self._block_starts, low) - 1
        first_beyond = bisect_left(self._block_starts, high)
        parts = []
        if first_overlapping > 0:
            parts.append(self._copy_blocks(0, first_overlapping))
        if first_beyond < len(self._block_starts):
            parts.append(self._copy_blocks(first_beyond, len(self._block_starts)))
        return parts

    def _copy_blocks(self, first: int, end: int) -> "KeyCounts":
        """Return a copy that has only the blocks [first, end)."""
        part = KeyCounts(self._block_starts[first], self._start_of(end), self._on_walk_end)
        part._block_starts = self._block_starts[first:end]
        part._block_counts = self._block_counts[first:end]
        part._is_walking = False
        return part

    def _start_of(self, block: int) -> bytes:
        """Return the row at which a block begins. The block after the last one begins at `high`."""
        return self._block_starts[block] if block < len(self._block_starts) else self.high

    def commit(self, engine: Engine, changes: Sequence[tuple[bytes, int]]) -> None:
        """Update the counts. `changes` has a (row, 1) for each created row and a (row, -1) for each deleted row."""
        if self._is_walking:
            self._pending_changes += changes
            if len(self._pending_changes) > WAITING_MAX:
                self.is_outdated = True
            return

        for row, delta in changes:
            self._adjust_count(row, delta)
        for low in self._blocks_to_split:
            self._split(engine, low)
        self._blocks_to_split.clear()

    def _adjust_count(self, row: bytes, delta: int) -> None:
        if not self.low <= row < self.high:
            return
        block = bisect_right(self._block_starts, row) - 1
        self._block_counts[block] += delta
        if self._block_counts[block] > BLOCK_MAX:
            self._blocks_to_split.add(self._block_starts[block])
        elif not self._block_counts[block] and len(self._block_starts) > 1:
            # Merge an empty block into the previous block. The first block is merged into the next one instead.
            del self._block_counts[block]
            removed_boundary = 1 if block == 0 else block
            del self._block_starts[removed_boundary]

    def _split(self, engine: Engine, low: bytes) -> None:
        """Count the block that begins at `low` again, and replace it with blocks of up to _CHUNK keys."""
        block = bisect_left(self._block_starts, low)
        if block == len(self._block_starts) or self._block_starts[block] != low:
            return  # the same commit has emptied the block

        scan = engine.scan(low, self._start_of(block + 1))
        starts: list[bytes] = []
        counts: list[int] = []
        while rows := scan.keys(_CHUNK):
            starts.append(rows[0])
            counts.append(len(rows))
        starts[:1] = [low]  # the first new block begins where the old one did, even if no key is there
        self._block_starts[block : block + 1] = starts
        self._block_counts[block : block + 1] = counts

    def count(self, engine: Engine, low: bytes, high: bytes) -> int:
        """Return the current number of keys in [low, high), which must lie within the cached interval."""
        starts = self._block_starts
        # The blocks [first, end) lie entirely within the range.
        first = bisect_left(starts, low)
        end = len(starts) if high >= self.high else bisect_right(starts, high) - 1
        if first >= end:
            return _count_by_scanning(engine, low, high)

        before = _count_by_scanning(engine, low, starts[first])
        between = sum(self._block_counts[first:end])
        after = _count_by_scanning(engine, starts[end], high) if end < len(starts) else 0
        return before + between + after


def _count_by_scanning(engine: Engine, low: bytes, high: bytes) -> int:
    if low >= high:
        return 0
    scan = engine.scan(low, high)
    count = 0
    while rows := scan.keys(_CHUNK):
        count += len(rows)
    return count
