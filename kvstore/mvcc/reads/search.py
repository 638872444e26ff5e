"""EventSearch finds the events of a range of keys between two revisions, for watches, history and subscriptions.

There are two ways to find them. The log (the rows of `events`) costs a row for each change of any key in these
revisions. The index (the rows of `versions`) costs a few rows for each key that the range has ever had. Neither cost is
known in advance. So a search reads the log, and spends as much on the index as it has wasted on other keys. Once
it has visited all keys, it uses the index alone. It thus costs at most about twice as much as the better way.

For example, one key has changed twice among a million events. After a few dozen events of other keys, the search
spends one step on the index, and then looks up just those two events.

A *position* is an event's revision and sub-revision as one number, of 8 + 4 bytes. Both kinds of rows end in it:

    events     "e" POSITION                 -> the encoded event
    versions   PREFIX INVERTED-POSITION     PREFIX identifies the key, whose newest version comes first

Costs are counted in rows scanned, and a seek costs SEEK_COST.
"""

from heapq import heappop, heappush
from typing import Final, final

from kvstore.common.key_ranges import contains
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.scans import SEEK_COST, cost_of
from kvstore.mvcc.store import EngineReader

StoredEvent = tuple[bytes, bytes]  # the event's row key (its revision and sub-revision), and the encoded event

# If an index's heap grows beyond this size, the index drops the half of its entries that would be returned last.
HEAP_BYTES_MAX: Final = 1 << 20
# The minimum and the maximum number of rows that one step scans.
ROWS_MIN: Final = 8
ROWS_MAX: Final = 256
_ENTRY_BYTES: Final = 100  # the memory of an entry in an index's heap
_SEARCH_BYTES: Final = 1000  # the memory of a search without an index
_FETCHED_MAX: Final = 16  # events that are looked up in one step
_FETCHED_BYTES_MAX: Final = 256 << 10
_POSITION_BYTES: Final = schema.POSITION_BYTES
_SUB_BITS: Final = 32
_POSITION_END: Final = (schema.REVISION_MAX + 1) << _SUB_BITS  # greater than every position
# A heap entry has this value instead of a key's prefix if no further versions need to be read when it is popped.
_NO_REFILL: Final = b""


def _position_of(bound: bytes) -> int:
    """Return the first position whose row of `events` is not before `bound`."""
    encoded = bound[len(schema.EVENT) :]
    padded = encoded[:_POSITION_BYTES].ljust(_POSITION_BYTES, b"\0")  # a bound may name only a revision
    position = int.from_bytes(padded, "big")
    if len(encoded) > _POSITION_BYTES:  # a longer bound sorts after the row that it begins with
        position += 1
    return min(position, _POSITION_END)


def _event_row(position: int) -> bytes:
    return schema.EVENT + position.to_bytes(_POSITION_BYTES, "big")


def _version_position(row: bytes) -> int:
    return _POSITION_END - 1 - int.from_bytes(row[-_POSITION_BYTES:], "big")


def _first_version_row_before(prefix: bytes, position: int) -> bytes:
    """Return the row at which a key's versions before `position` begin."""
    return prefix + (_POSITION_END - position).to_bytes(_POSITION_BYTES, "big")


@final
class _Span:
    """The positions [first, end) that remain to be read, in one direction."""

    def __init__(self, first: int, end: int, backwards: bool) -> None:
        self.first = first
        self.end = end
        self.backwards = backwards

    def has(self, position: int) -> bool:
        return self.first <= position < self.end

    def before(self, position: int) -> "_Span":
        """Return the part that is read before `position`."""
        if self.backwards:
            return _Span(max(self.first, position + 1), self.end, backwards=True)
        return _Span(self.first, min(self.end, position), backwards=False)

    def after(self, position: int) -> "_Span":
        """Return the part that is read after `position`."""
        if self.backwards:
            return _Span(self.first, min(self.end, position), backwards=True)
        return _Span(max(self.first, position + 1), self.end, backwards=False)

    @property
    def last(self) -> int:
        return self.first if self.backwards else self.end - 1


@final
class _Index:
    """Sorts the versions of a range's keys into the order of the log, with a heap.

    `visit_keys` fills the heap until the index `is_ready`, and then `pop` empties it. A key with many versions does not
    get all of them onto the heap. If it changed at the positions 3, 8, 20 and so on, only 3 is pushed, together with
    the key's prefix. Popping that entry *refills* the heap with the key's next few versions.
    """

    def __init__(self, low: bytes, high: bytes | None, span: _Span) -> None:
        self._next_row, self._end_row = schema.version_rows(low, high)
        self.span = span
        self.is_ready = False  # whether all keys have been visited
        self._step_rows = ROWS_MIN
        # Each entry is (position, prefix), with the position negated if the search runs backwards. Unless the prefix is
        # _NO_REFILL, it names a key whose next versions must be read when the entry is popped.
        self._heap: list[tuple[int, bytes]] = []
        self.heap_bytes = 0

    def visit_keys(self, reader: EngineReader) -> int:
        """Scan the next keys, push their versions within the span onto the heap, and return the cost."""
        scan = reader.scan(self._next_row, self._end_row)
        rows = scan.keys(self._step_rows)
        cost = SEEK_COST + len(rows)
        self.is_ready = scan.done

        if not scan.done:
            cost += self._visit_last_key(reader, rows)
            # Take longer steps where keys have few versions, since fewer of the scanned rows are then discarded.
            complete_keys = len({row[:-_POSITION_BYTES] for row in rows})
            self._step_rows = min(ROWS_MIN * (complete_keys + 1), ROWS_MAX)

        for row in rows:
            position = _version_position(row)
            if self.span.has(position):
                self._push(position, _NO_REFILL)
        if self.heap_bytes > HEAP_BYTES_MAX and len(self._heap) > 1:
            self._drop_farther_half()
        return cost

    def _visit_last_key(self, reader: EngineReader, rows: list[bytes]) -> int:
        """Remove the last key's rows from `rows`, push its first version within the span, and return the cost.

        The scan has stopped within this key, which may have any number of further versions. So this seeks to the needed
        version instead of scanning them all.
        """
        prefix = rows[-1][:-_POSITION_BYTES]
        newest_row = rows.pop()
        while rows and rows[-1].startswith(prefix):
            newest_row = rows.pop()
        self._next_row = schema.version_end(prefix)

        if _version_position(newest_row) < self.span.first:
            return 0  # all of the key's versions are too old
        self._push_versions_of_key(reader, prefix, self.span, count=1)
        return SEEK_COST

    def _push_versions_of_key(self, reader: EngineReader, prefix: bytes, span: _Span, count: int) -> None:
        """Push a key's next `count` versions within `span`. If it may have more, the last entry carries its prefix."""
        low = _first_version_row_before(prefix, span.end)
        high = _first_version_row_before(prefix, span.first)
        # A key's newest version is stored first.
        scan = reader.scan(low, high) if span.backwards else reader.scan_back(low, high)
        rows = scan.keys(count)
        for row in rows:
            has_more = not scan.done and row == rows[-1]
            self._push(_version_position(row), prefix if has_more else _NO_REFILL)

    def _push(self, position: int, prefix: bytes) -> None:
        heap_order = -position if self.span.backwards else position
        heappush(self._heap, (heap_order, prefix))
        self.heap_bytes += _ENTRY_BYTES + len(prefix)

    def _drop_farther_half(self) -> None:
        """Save memory by shortening the span. The search covers the rest after this index is used up."""
        self._heap.sort()
        half = len(self._heap) // 2
        first_dropped, _ = self._heap[half]
        self.span = self.span.before(abs(first_dropped))
        del self._heap[half:]
        self.heap_bytes = sum([_ENTRY_BYTES + len(prefix) for _, prefix in self._heap])

    def put_back(self, positions: list[int]) -> None:
        """Move a forward index back, so that `pop` returns these positions again."""
        self.span = _Span(positions[0], self.span.end, backwards=False)
        if self.is_ready:  # otherwise the positions came from the log, and none has left the heap
            for position in positions:
                self._push(position, _NO_REFILL)

    def pop(self, reader: EngineReader) -> int | None:
        """Remove and return the next position, or None at the end. The search may have passed it already in the log."""
        if not self._heap:
            return None
        heap_order, prefix = heappop(self._heap)
        self.heap_bytes -= _ENTRY_BYTES + len(prefix)
        position = abs(heap_order)
        if prefix != _NO_REFILL:
            self._push_versions_of_key(reader, prefix, self.span.after(position), ROWS_MIN)
        return position


@final
class EventSearch:
    """The events on the keys [low, high) whose rows are in [first, end), in short steps.

    No iterator stays open between two steps. The caller must check that `first_revision` has not been pruned.
    """

    def __init__(self, low: bytes, high: bytes | None, first: bytes, end: bytes, backwards: bool = False) -> None:
        self._low = low
        self._high = high
        self._common_prefix = _shared_key_prefix(low, high)
        self._remaining = _Span(_position_of(first), _position_of(end), backwards)
        self._index: _Index | None = None
        # The cost that may still be spent on building the index. It grows whenever the search reads events of keys
        # outside its range from the log.
        self._index_credit = 0
        self._step_rows = min(4 * ROWS_MIN, ROWS_MAX)

    @property
    def done(self) -> bool:
        return self._remaining.first >= self._remaining.end

    @property
    def first_revision(self) -> int:
        """The oldest revision that is not completely searched."""
        return self._remaining.first >> _SUB_BITS

    @property
    def uses_index(self) -> bool:
        return self._index is not None and self._index.is_ready

    @property
    def size(self) -> int:
        """The approximate memory in bytes."""
        if self._index is None:
            return _SEARCH_BYTES
        return _SEARCH_BYTES + self._index.heap_bytes

    def put_back(self, events: list[StoredEvent]) -> None:
        """Make a forward search return the last events of its last step again."""
        positions = [_position_of(row) for row, _ in events]
        self._remaining = _Span(positions[0], self._remaining.end, backwards=False)
        if self._index is not None:
            self._index.put_back(positions)

    def step(self, reader: EngineReader) -> list[StoredEvent]:
        """Return the next events. An empty result does not mean `done`."""
        lacks_versions = max(self.first_revision, reader.first_revision) < reader.indexed_revision
        if lacks_versions:
            self._index = None  # an earlier release has deleted these rows of `versions`
            return self._read_log(reader)
        if self._index is not None and self._index.is_ready:
            return self._read_by_index(reader, self._index)
        if self._index_credit <= 0:
            return self._read_log(reader)

        # There is credit left, so spend this step on building the index.
        if self._index is None:
            self._index = _Index(self._low, self._high, self._remaining)
        self._index_credit -= self._index.visit_keys(reader)
        return []

    def _read_log(self, reader: EngineReader) -> list[StoredEvent]:
        """Return the range's events among the next rows of the log, and credit the index with the wasted cost."""
        first = _event_row(self._remaining.first)
        end = _event_row(self._remaining.end)
        scan = reader.scan_back(first, end) if self._remaining.backwards else reader.scan(first, end)
        rows = scan.rows(self._step_rows)
        self._step_rows = min(2 * self._step_rows, ROWS_MAX)
        if scan.done:
            self._advance_past(self._remaining.last)
        else:
            last_row, _ = rows[-1]
            self._advance_past(_position_of(last_row))

        covers_all_keys = self._low <= b"\0" and self._high is None  # 00 is the lowest key, since keys are never empty
        if covers_all_keys:
            return rows
        events: list[StoredEvent] = []
        for row, event in rows:
            if self._common_prefix in event and contains(self._low, self._high, event_key(event)):
                events.append((row, event))
        # A ready index would have read only the matching events, with one seek for each.
        self._index_credit += cost_of(rows) - cost_of(events) - SEEK_COST * len(events)
        return events

    def _read_by_index(self, reader: EngineReader, index: _Index) -> list[StoredEvent]:
        """Return the events at the index's next positions."""
        events: list[StoredEvent] = []
        size = 0
        for _ in range(_FETCHED_MAX):
            position = index.pop(reader)
            if position is None and events:
                break  # keep the index, since these events may be put back
            if position is None:  # the index is used up, though it may have covered only a part of the search
                self._advance_past(index.span.last)
                self._index = None
                break
            if not self._remaining.has(position):
                # The search has already read this event from the log.
                continue

            self._advance_past(position)
            row = _event_row(position)
            event = reader.get(row)
            if event is None:
                is_pruned = position >> _SUB_BITS < reader.pruned.highest(self._low, self._high)
                assert is_pruned, f"a version lacks its event: {row!r}"
                continue
            events.append((row, event))
            size += len(event)
            if size >= _FETCHED_BYTES_MAX:
                break
        return events

    def _advance_past(self, position: int) -> None:
        self._remaining = self._remaining.after(position)
        if self._index is not None:
            self._index.span = self._index.span.after(position)


def _shared_key_prefix(low: bytes, high: bytes | None) -> bytes:
    """Return a substring common to all keys of [low, high). Events without it can be skipped without parsing."""
    is_prefix = low.strip(b"\xff") and high == schema.after(low)  # `after` is undefined for a key of only ff bytes
    is_single_key = high == low + b"\0"
    if is_prefix or is_single_key:
        return low
    return b""
