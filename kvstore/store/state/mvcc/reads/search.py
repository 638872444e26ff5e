"""EventSearch finds the events of a range of keys between two revisions, for watches, history and subscriptions.

There are two ways to find them. The log (the rows of `events`) costs a row for each change of any key in these
revisions. The index (the rows of `versions`) costs a few rows for each key that the range has ever had. Neither cost is
known in advance. So a search reads the log, and spends as much on the index as it has wasted on other keys. Once
it has visited all keys, it uses the index alone. It thus costs at most about twice as much as the better way.

For example, one key has changed twice among a million events. After a few dozen events of other keys, the search
spends one step on the index, and then looks up just those two events.

A *position* is an event's revision and sub-revision as one number, and a `Span` is a range of positions. A VersionHeap
reads the index, and yields its positions in order. Costs are counted in rows scanned, and a seek costs SEEK_COST.

A span is [first, end) in either direction, and its `last` is the position that is read last. The heap has these states:

    absent        steps read the log, until they have earned credit for the index
    being built   steps visit keys while there is credit, and otherwise read the log
    ready         steps look up the events at the heap's positions
    used up       it is dropped; if a lack of memory had shortened its span, the rest is searched afresh
"""

from typing import Final, final

from kvstore.common.key_ranges import contains
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.engine_reader import EngineReader
from kvstore.store.state.mvcc.reads.positions import Span, event_row_at, position_of_event, revision_of
from kvstore.store.state.mvcc.reads.version_heap import VersionHeap
from kvstore.store.state.mvcc.scans import SEEK_COST, cost_of

StoredEvent = tuple[bytes, bytes]  # the event's row key (its revision and sub-revision), and the encoded event

# The minimum and the maximum number of rows that one step scans.
ROWS_MIN: Final = 8
ROWS_MAX: Final = 256
_FIRST_STEP_FACTOR: Final = 4  # steps through the log begin at this multiple of ROWS_MIN, and then double
_SEARCH_BYTES: Final = 1000  # the memory of a search without a heap
_FETCHED_MAX: Final = 16  # events that are looked up in one step
_FETCHED_BYTES_MAX: Final = 256 << 10


@final
class EventSearch:
    """The events on the keys [low, high) whose rows are in [first, end), in short steps.

    No iterator stays open between two steps. The caller must check that `first_revision` has not been pruned.
    """

    def __init__(self, low: bytes, high: bytes | None, first: bytes, end: bytes, backwards: bool = False) -> None:
        self._low = low
        self._high = high
        self._common_prefix = _shared_key_prefix(low, high)
        self._remaining = Span(position_of_event(first), position_of_event(end), backwards)
        # The heap's span always begins where `_remaining` does. It ends earlier if the heap has run out of memory.
        self._heap: VersionHeap | None = None
        # The cost that may still be spent on reading the index. It grows whenever the search reads events of keys
        # outside its range from the log.
        self._index_credit = 0
        self._step_rows = min(_FIRST_STEP_FACTOR * ROWS_MIN, ROWS_MAX)

    @property
    def done(self) -> bool:
        return self._remaining.first >= self._remaining.end

    @property
    def first_revision(self) -> int:
        """The oldest revision that is not completely searched."""
        return revision_of(self._remaining.first)

    @property
    def uses_index(self) -> bool:
        return self._heap is not None and self._heap.is_ready

    @property
    def size(self) -> int:
        """The approximate memory in bytes."""
        if self._heap is None:
            return _SEARCH_BYTES
        return _SEARCH_BYTES + self._heap.size

    def put_back(self, events: list[StoredEvent]) -> None:
        """Make a forward search return the last events of its last step again."""
        positions = [position_of_event(row) for row, _ in events]
        self._remaining = Span(positions[0], self._remaining.end, backwards=False)
        if self._heap is not None:
            self._heap.put_back(positions)

    def step(self, reader: EngineReader) -> list[StoredEvent]:
        """Return the next events. An empty result does not mean `done`."""
        # After an upgrade from an old release, the index lacks the oldest retained revisions until it is rebuilt.
        oldest_retained_revision = reader.first_revision
        oldest_needed_revision = max(self.first_revision, oldest_retained_revision)
        if oldest_needed_revision < reader.indexed_revision:
            self._heap = None
            return self._read_log(reader)
        if self._heap is not None and self._heap.is_ready:
            return self._read_by_index(reader, self._heap)
        if self._index_credit <= 0:
            return self._read_log(reader)

        # There is credit left, so spend this step on reading the index.
        if self._heap is None:
            self._heap = VersionHeap(self._low, self._high, self._remaining, ROWS_MIN, ROWS_MAX)
        self._index_credit -= self._heap.visit_keys(reader)
        return []

    def _read_log(self, reader: EngineReader) -> list[StoredEvent]:
        """Return the range's events among the next rows of the log, and credit the index with the wasted cost."""
        first = event_row_at(self._remaining.first)
        end = event_row_at(self._remaining.end)
        scan = reader.scan_back(first, end) if self._remaining.backwards else reader.scan(first, end)
        rows = scan.rows(self._step_rows)
        self._step_rows = min(2 * self._step_rows, ROWS_MAX)
        if scan.done:
            self._advance_past(self._remaining.last)
        else:
            last_row, _ = rows[-1]
            self._advance_past(position_of_event(last_row))

        covers_all_keys = self._low <= b"\0" and self._high is None  # 00 is the lowest key, since keys are never empty
        if covers_all_keys:
            return rows
        events: list[StoredEvent] = []
        for row, event in rows:
            may_match = self._common_prefix in event  # a substring test is cheaper than parsing the event
            if may_match and contains(self._low, self._high, event_key(event)):
                events.append((row, event))
        # A ready index would have read only the matching events, with one seek for each.
        self._index_credit += cost_of(rows) - cost_of(events) - SEEK_COST * len(events)
        return events

    def _read_by_index(self, reader: EngineReader, heap: VersionHeap) -> list[StoredEvent]:
        """Return the events at the heap's next positions."""
        events: list[StoredEvent] = []
        size = 0
        for _ in range(_FETCHED_MAX):
            position = heap.pop(reader)
            if position is None:
                if not events:  # otherwise keep the heap, since the events may be put back
                    self._finish_heap(heap)
                break

            event = self._take_event(reader, position)
            if event is not None:
                events.append((event_row_at(position), event))
                size += len(event)
            if size >= _FETCHED_BYTES_MAX:
                break
        return events

    def _take_event(self, reader: EngineReader, position: int) -> bytes | None:
        """Advance past a position and return its event, or None if that is pruned or was already read from the log."""
        if not self._remaining.has(position):
            return None
        self._advance_past(position)
        row = event_row_at(position)
        event = reader.get(row)
        if event is None:
            pruned_until = reader.pruned.highest(self._low, self._high)
            assert revision_of(position) < pruned_until, f"a version lacks its event: {row!r}"
        return event

    def _finish_heap(self, heap: VersionHeap) -> None:
        """Skip the rest of an empty heap's span. Whatever remains after it is searched afresh."""
        self._advance_past(heap.span.last)
        self._heap = None

    def _advance_past(self, position: int) -> None:
        self._remaining = self._remaining.after(position)
        if self._heap is not None:
            self._heap.span = self._heap.span.after(position)


def _shared_key_prefix(low: bytes, high: bytes | None) -> bytes:
    """Return a substring common to all keys of [low, high). Events without it can be skipped without parsing."""
    has_successor = low.strip(b"\xff") != b""  # `after` is undefined for a key of only ff bytes
    is_prefix = has_successor and high == schema.after(low)
    is_single_key = high == low + b"\0"
    if is_prefix or is_single_key:
        return low
    return b""
