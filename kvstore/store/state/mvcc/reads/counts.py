"""KeyCounts: how many live keys there are in an interval, without scanning all of them.

The interval is divided into *blocks*: runs of adjacent keys, with one count each. Every commit updates these counts.

For example, blocks begin at a, f, m and t. A count of [c, p) scans c to f and m to p, and adds the count of block f.

All bounds are row keys of the database.
"""

from bisect import bisect_left, bisect_right
from typing import Final, final

from kvstore.store.state.mvcc.engine import Engine

BLOCK_MAX: Final = 2048  # a block with more keys is split
_CHUNK: Final = 256

RowChange = tuple[bytes, int]  # a row, and 1 if it was created or -1 if it was deleted


@final
class KeyCounts:
    """The number of live keys in each block of the interval [low, high)."""

    def __init__(self, block_starts: list[bytes], block_counts: list[int], high: bytes) -> None:
        self.low = block_starts[0]
        self.high = high
        self._block_starts = block_starts
        self._block_counts = block_counts
        self._blocks_to_split: set[bytes] = set()  # the first rows of the blocks that exceed BLOCK_MAX

    def covers(self, low: bytes, high: bytes) -> bool:
        return self.low <= low and high <= self.high

    def overlaps(self, low: bytes, high: bytes) -> bool:
        return low < self.high and self.low < high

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

    def parts_outside(self, low: bytes, high: bytes) -> list[KeyCounts]:
        """Return the cached counts that lie entirely outside [low, high)."""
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

    def _copy_blocks(self, first: int, end: int) -> KeyCounts:
        """Return a copy that has only the blocks [first, end)."""
        return KeyCounts(self._block_starts[first:end], self._block_counts[first:end], self._start_of(end))

    def _start_of(self, block: int) -> bytes:
        """Return the row at which a block begins. The block after the last one begins at `high`."""
        return self._block_starts[block] if block < len(self._block_starts) else self.high

    def update(self, engine: Engine, changes: list[RowChange]) -> None:
        """Apply the changes of a commit, and split the blocks that have become too large."""
        for row, delta in changes:
            self.adjust(row, delta)
        for low in self._blocks_to_split:
            self._split(engine, low)
        self._blocks_to_split.clear()

    def adjust(self, row: bytes, delta: int) -> None:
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


def _count_by_scanning(engine: Engine, low: bytes, high: bytes) -> int:
    if low >= high:
        return 0
    scan = engine.scan(low, high)
    count = 0
    while rows := scan.keys(_CHUNK):
        count += len(rows)
    return count
