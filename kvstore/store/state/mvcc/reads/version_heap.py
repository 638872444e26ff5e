"""VersionHeap: finds the changes of a range of keys in the index `versions`, and sorts them into the order of time.

A row of that index is a key's *prefix* followed by the *position* of one change, which is its place in the history.
A key's newest change comes first, as in (a, 20), (a, 8), (a, 3), (b, 5).
A `Span` is a range of positions, and the direction in which to read them.

`visit_keys` fills the heap until it `is_ready`, and then `pop` empties it. A key with many versions does not get all of
them onto the heap. If it changed at the positions 3, 8, 20 and so on, only 3 is pushed. Popping that position *refills*
the heap with the key's next few versions.

Costs are counted in rows scanned, and a seek costs SEEK_COST.
"""

from bisect import bisect_left
from heapq import heappop, heappush
from typing import Final, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine_reader import EngineReader
from kvstore.store.state.mvcc.reads.positions import Span, position_of_version
from kvstore.store.state.mvcc.scans import SEEK_COST

HEAP_BYTES_MAX: Final = 1 << 20  # a larger heap drops the half of its entries that would be returned last
_ENTRY_BYTES: Final = 100  # the memory of one entry


@final
class VersionHeap:
    def __init__(self, low: bytes, high: bytes | None, span: Span, rows_min: int, rows_max: int) -> None:
        """One step scans between `rows_min` and `rows_max` rows."""
        self._next_row, self._end_row = schema.version_rows(low, high)
        self.span = span
        self.is_ready = False  # whether all keys have been visited
        self._rows_min = rows_min
        self._rows_max = rows_max
        self._step_rows = rows_min
        self._sign = -1 if span.backwards else 1
        self._heap: list[int] = []  # positions times `_sign`, since heapq pops the smallest number first
        self._refills: dict[int, bytes] = {}  # position -> the prefix of its key, if that key may have more versions
        self.size = 0  # the approximate memory in bytes

    def visit_keys(self, reader: EngineReader) -> int:
        """Scan the next keys, push their versions within the span, and return the cost."""
        scan = reader.scan(self._next_row, self._end_row)
        rows = scan.keys(self._step_rows)
        cost = SEEK_COST + len(rows)
        self.is_ready = scan.done

        if not scan.done:
            # The scan may have stopped amid the last key's versions, so visit that key separately, and resume after it.
            rows, last_key_rows = _split_off_last_key(rows)
            newest_row = last_key_rows[0]
            prefix = _prefix_of(newest_row)
            self._next_row = schema.version_end(prefix)
            cost += self._visit_by_seeking(reader, prefix, newest_row)

            # Take longer steps where keys have few versions, since fewer of the scanned rows are then discarded.
            complete_keys = len({_prefix_of(row) for row in rows})
            self._step_rows = min(self._rows_min * (complete_keys + 1), self._rows_max)

        for row in rows:
            position = position_of_version(row)
            if self.span.has(position):
                self._push(position)
        if self.size > HEAP_BYTES_MAX and len(self._heap) > 1:
            self._drop_farther_half()
        return cost

    def pop(self, reader: EngineReader) -> int | None:
        """Remove and return the next position, or None at the end."""
        if not self._heap:
            return None
        position = self._sign * heappop(self._heap)
        self.size -= _ENTRY_BYTES
        prefix = self._refills.pop(position, None)
        if prefix is not None:
            self.size -= len(prefix)
            self._push_versions_of_key(reader, prefix, self.span.after(position), self._rows_min)
        return position

    def put_back(self, positions: list[int]) -> None:
        """Move a forward span back, so that `pop` returns these positions again."""
        self.span = Span(positions[0], self.span.end, backwards=False)
        if self.is_ready:  # until then, the caller finds positions in the log, and pops none from this heap
            for position in positions:
                self._push(position)

    def _visit_by_seeking(self, reader: EngineReader, prefix: bytes, newest_row: bytes) -> int:
        """Visit a key that may have any number of versions: push only the first within the span. Returns the cost."""
        if position_of_version(newest_row) < self.span.first:
            return 0  # all of the key's versions are too old
        self._push_versions_of_key(reader, prefix, self.span, count=1)
        return SEEK_COST

    def _push_versions_of_key(self, reader: EngineReader, prefix: bytes, span: Span, count: int) -> None:
        """Push a key's next `count` versions within `span`. If it may have more, the last one gets a refill."""
        low, high = span.version_rows(prefix)
        # The newest version is stored first, so an ordinary scan goes backwards in time.
        scan = reader.scan(low, high) if span.backwards else reader.scan_back(low, high)
        positions = [position_of_version(row) for row in scan.keys(count)]
        for position in positions:
            self._push(position)
        if not scan.done:
            self._refills[positions[-1]] = prefix
            self.size += len(prefix)

    def _push(self, position: int) -> None:
        heappush(self._heap, self._sign * position)
        self.size += _ENTRY_BYTES

    def _drop_farther_half(self) -> None:
        """Save memory by shortening the span. The caller must search the rest after this heap is used up."""
        self._heap.sort()
        half = len(self._heap) // 2
        dropped = [self._sign * entry for entry in self._heap[half:]]
        del self._heap[half:]
        self.span = self.span.before(dropped[0])
        for position in dropped:
            self.size -= _ENTRY_BYTES + len(self._refills.pop(position, b""))


def _prefix_of(row: bytes) -> bytes:
    return row[: -schema.POSITION_BYTES]


def _split_off_last_key(rows: list[bytes]) -> tuple[list[bytes], list[bytes]]:
    """Return the rows of all keys but the last, and the rows of the last key."""
    boundary = bisect_left(rows, _prefix_of(rows[-1]))
    return rows[:boundary], rows[boundary:]
