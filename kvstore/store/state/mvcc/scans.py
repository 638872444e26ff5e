"""Scans that read rows in key order, some at a time, and fetch the large values that rows of `latest` point to.

The rows of `latest` hold the current KeyValue of each key. A large KeyValue is stored only in the event of its put, and
the row of `latest` holds that event's row key instead.

Each call that reads rows is a *step*. A slow step is reported to the engine, since it may have crossed many of the
tombstones that RocksDB keeps for deleted rows.
"""

from typing import Final, Protocol, final

from rocksdict import RdictIter

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_kv, is_erased
from kvstore.store.state.mvcc.slices import MONOTONIC

CHUNK_BYTES: Final = 256 << 10  # maximum bytes per step, since values may be large
_KEYS_BYTES: Final = 2 << 20  # maximum bytes per step of `keys`; keys are rarely large
LARGE: Final = schema.EVENT[0]  # first byte of a `latest` value that is a pointer to an event instead of a KeyValue
SEEK_COST: Final = 8  # a seek or a lookup takes as long as scanning this many small rows
_COST_BYTES: Final = 512  # reading this many bytes takes as long as scanning a small row
_ROW_SECONDS: Final = 3e-6  # a step is slow if it takes longer than this for each row, plus _STEP_SECONDS
_STEP_SECONDS: Final = 50e-6


class Database(Protocol):
    """What scans need of an Engine."""

    def get(self, row: bytes) -> bytes | None: ...
    def raise_if_failed(self, iterator: RdictIter, row: bytes = b"") -> None: ...
    def unreadable(self, what: object) -> Exception: ...
    def note_slow_scan(self, low: bytes, high: bytes, rows: int, lost_seconds: float) -> None: ...


def cost_of(rows: list[tuple[bytes, bytes]]) -> int:
    """Return the cost of scanning these rows, as a number of small rows."""
    return len(rows) + sum([len(value) for _, value in rows]) // _COST_BYTES


def _lost_seconds(began_ns: int, rows: int, size: int) -> float:
    """Return how much longer a step took than is expected for its rows. Tombstones may be the cause."""
    elapsed = (MONOTONIC() - began_ns) / 1e9
    expected = _STEP_SECONDS + _ROW_SECONDS * (rows + size // _COST_BYTES)
    return elapsed - expected


def large_kv(engine: Database, event_row: bytes, iterator: RdictIter | None = None) -> bytes:
    """Follow a pointer from `latest` to an event, and return the event's large KeyValue. Raises StoreCorrupt.

    `iterator` is the iterator that read the pointer. It is the fallback if the event has since been pruned or erased.
    """
    event = engine.get(event_row)
    if iterator is not None and (event is None or is_erased(event)):
        scan_position = iterator.key()
        event = value_in(iterator, event_row)
        iterator.seek(scan_position)
    if event is None:
        raise engine.unreadable(f"the event of a live key is missing: {event_row!r}")
    return event_kv(event)


def value_in(iterator: RdictIter, row: bytes) -> bytes | None:
    """Read a row as it was when the iterator was created."""
    iterator.seek(row)
    value: bytes | None = iterator.value() if iterator.key() == row else None
    return value


@final
class Scan:
    """Rows of [low, high) in key order, some at a time, as of the moment when the iterator was made.

    All rows must be of one kind. Rows of `latest` come with their KeyValue, even if it is stored in an event.
    """

    __slots__ = ("_engine", "_high", "_iterator", "_next_row", "_pinned_bound", "_reads_latest", "done")

    def __init__(self, engine: Database, iterator: RdictIter, low: bytes, high: bytes) -> None:
        self._engine = engine
        self._iterator = iterator
        self._next_row = low
        self._high = high
        # Keeps these bytes alive after `narrow`, since RocksDB's iterator does not copy its bound.
        self._pinned_bound = high
        self._reads_latest = low[:1] == schema.LATEST
        self.done = low >= high  # there are no more rows

    def rows(self, count: int) -> list[tuple[bytes, bytes]]:
        """Return the next rows, at most `count` and about 256 KiB. An empty result means that the scan is done."""
        rows: list[tuple[bytes, bytes]] = []
        if self.done:
            return rows

        # The loop runs for every row, so look up these attributes only once.
        iterator = self._iterator
        high = self._high
        reads_latest = self._reads_latest
        key_of = iterator.key
        value_of = iterator.value
        move_next = iterator.next

        began_ns = MONOTONIC()
        iterator.seek(self._next_row)
        size = 0
        for _ in range(count):
            # Move the iterator only when another row is needed, because a move may have to skip many tombstones.
            if rows:
                move_next()
            key = key_of()
            # The iterator's key is None once it has passed the last row.
            if key is None or key >= high:
                break
            value = value_of()
            if reads_latest and value[0] == LARGE:
                value = large_kv(self._engine, value, iterator)
            rows.append((key, value))
            size += len(value)
            if size >= CHUNK_BYTES:
                break

        self._report_if_slow(self._next_row, began_ns, len(rows), size)
        last_row = rows[-1][0] if rows else None
        is_step_full = len(rows) == count or size >= CHUNK_BYTES
        self._advance(last_row, is_step_full)
        return rows

    def rest(self) -> list[tuple[bytes, bytes]]:
        """Return all remaining rows at once. Use this only for small sets of rows."""
        all_rows: list[tuple[bytes, bytes]] = []
        while rows := self.rows(1024):
            all_rows += rows
        return all_rows

    def keys(self, count: int) -> list[bytes]:
        """Like `rows`, but only the keys, which is much cheaper."""
        keys: list[bytes] = []
        if self.done:
            return keys

        iterator = self._iterator
        high = self._high
        key_of = iterator.key
        move_next = iterator.next

        began_ns = MONOTONIC()
        iterator.seek(self._next_row)
        size = 0
        for _ in range(count):
            if keys:
                move_next()
            key = key_of()
            if key is None or key >= high:
                break
            keys.append(key)
            size += len(key)
            if size >= _KEYS_BYTES:
                break

        self._report_if_slow(self._next_row, began_ns, len(keys), size)
        last_row = keys[-1] if keys else None
        is_step_full = len(keys) == count or size >= _KEYS_BYTES
        self._advance(last_row, is_step_full)
        return keys

    def kvs_of(self, rows: list[bytes]) -> list[bytes]:
        """Return the KeyValues of ascending rows of `latest`, up to about 256 KiB or the first row that is missing."""
        values: list[bytes] = []
        iterator = self._iterator
        key_of = iterator.key
        value_of = iterator.value
        move_next = iterator.next

        began_ns = MONOTONIC()
        size = 0
        for row in rows:
            moves_left = SEEK_COST if values else 0  # for rows that lie close together, moves beat a seek
            while moves_left:
                move_next()
                key = key_of()
                if key == row:
                    break
                moves_left = 0 if key is None else moves_left - 1
            else:
                iterator.seek(row)
                if key_of() != row:
                    self._engine.raise_if_failed(iterator, row)
                    break
            value = value_of()
            if value[0] == LARGE:
                value = large_kv(self._engine, value, iterator)
            values.append(value)
            size += len(value)
            if size >= CHUNK_BYTES:
                break
        if values:
            self._report_if_slow(rows[0], began_ns, len(values), size)
        return values

    def first(self) -> bytes | None:
        """Return the next key, or None if the scan is done."""
        keys = self.keys(1)
        return keys[0] if keys else None

    def skip_to(self, row: bytes) -> None:
        """Skip ahead to `row`, which must come after the last row read."""
        self._next_row = row

    def narrow(self, low: bytes, high: bytes) -> None:
        """Begin anew, with a part of the rows for which the scan was opened."""
        self._next_row = low
        self._high = high
        self.done = low >= high

    def _report_if_slow(self, low: bytes, began_ns: int, rows: int, size: int) -> None:
        lost_seconds = _lost_seconds(began_ns, rows, size)
        if lost_seconds > 0:
            # The iterator of a view has no bounds, so it may have moved beyond `_high`.
            self._engine.note_slow_scan(low, self._iterator.key() or self._high, rows, lost_seconds)

    def _advance(self, last_row: bytes | None, may_have_more: bool) -> None:
        # The scans of a view share one iterator, so save the position for the next call to seek to.
        if last_row is not None:
            self._next_row = last_row + b"\0"
        if not may_have_more:
            self.done = True
            # An iterator also stops at corrupt data. In that case, this raises StoreError.
            self._engine.raise_if_failed(self._iterator, self._next_row)


@final
class ScanBack:
    """Rows of [low, high) in reverse order, some at a time. Rows of `latest` come as they are stored.

    rocksdict cannot give an iterator a lower bound, so a move back from the range's first row would cross all
    tombstones before the range. The scan therefore looks that row up, and never moves beyond it.
    """

    __slots__ = ("_end", "_engine", "_first_row", "_high", "_iterator", "done")

    def __init__(self, engine: Database, iterator: RdictIter, low: bytes, high: bytes) -> None:
        self._engine = engine
        self._iterator = iterator
        self._first_row = Scan(engine, iterator, low, high).first() or high
        self._high = high  # keeps these bytes alive, since RocksDB's iterator does not copy its bounds
        self._end = high  # the rows from here on have been returned
        self.done = low >= high

    def rows(self, count: int) -> list[tuple[bytes, bytes]]:
        """Return the next rows, at most `count` and about 256 KiB. An empty result means that the scan is done."""
        rows: list[tuple[bytes, bytes]] = []
        if self.done or self._end == self._first_row:
            self.done = True
            return rows

        began_ns = MONOTONIC()
        iterator = self._iterator
        iterator.seek_for_prev(self._end)
        if iterator.key() == self._end:  # the upper bound is exclusive
            iterator.prev()

        size = 0
        key: bytes | None = None
        while len(rows) < count and size < CHUNK_BYTES:
            if key == self._first_row:
                self.done = True
                break
            if rows:
                iterator.prev()
            key = iterator.key()
            if key is None:  # the iterator has met corrupt data
                self.done = True
                self._engine.raise_if_failed(iterator)
                break
            value = iterator.value()
            rows.append((key, value))
            size += len(key) + len(value)

        lost_seconds = _lost_seconds(began_ns, len(rows), size)
        if lost_seconds > 0:
            self._engine.note_slow_scan(key or self._first_row, self._end, len(rows) + 1, lost_seconds)
        if rows:
            self._end, _ = rows[-1]
        return rows

    def keys(self, count: int) -> list[bytes]:
        return [key for key, _ in self.rows(count)]
