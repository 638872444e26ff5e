"""Scans that read rows in key order, some at a time, and fetch the large values that rows of `latest` point to."""

from typing import Final, Protocol, final

from rocksdict import RdictIter

from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_kv, is_erased

CHUNK_BYTES: Final = 256 << 10  # maximum bytes per step, since values may be large
_KEYS_BYTES: Final = 2 << 20  # maximum bytes per step of `keys`; keys are rarely large
LARGE: Final = schema.EVENT[0]  # first byte of a `latest` value that is a pointer to an event instead of a KeyValue


class Database(Protocol):
    """What scans need of an Engine."""

    def get(self, row: bytes) -> bytes | None: ...
    def check(self, iterator: RdictIter, row: bytes = b"") -> None: ...
    def unreadable(self, what: object) -> Exception: ...


def large_kv(engine: Database, event_row: bytes, iterator: RdictIter | None = None) -> bytes:
    """Follow a pointer from `latest` to an event, and return the event's large KeyValue. Raises StoreCorrupt.

    `iterator` is the iterator that read the pointer. It is the fallback if the event has since been pruned or erased.
    """
    event = engine.get(event_row)
    if iterator is not None and (event is None or is_erased(event)):
        at = iterator.key()
        event = value_in(iterator, event_row)
        iterator.seek(at)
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

    __slots__ = ("_at", "_engine", "_high", "_iterator", "_of_latest", "done")

    def __init__(self, engine: Database, iterator: RdictIter, low: bytes, high: bytes) -> None:
        self._engine = engine
        self._iterator = iterator
        self._at = low
        self._high = high
        self._of_latest = low[:1] == schema.LATEST
        self.done = low >= high  # there are no more rows

    def rows(self, count: int) -> list[tuple[bytes, bytes]]:
        """Return the next rows, at most `count` and about 256 KiB. An empty result means that the scan is done."""
        found: list[tuple[bytes, bytes]] = []
        if self.done:
            return found
        iterator, high, of_latest = self._iterator, self._high, self._of_latest
        key_of, value_of, move = iterator.key, iterator.value, iterator.next
        iterator.seek(self._at)
        size = 0
        while len(found) < count and size < CHUNK_BYTES:
            key = key_of()
            if key is None or key >= high:  # None: after the last row
                break
            value = value_of()
            if of_latest and value[0] == LARGE:
                value = large_kv(self._engine, value, iterator)
            found.append((key, value))
            size += len(value)
            move()
        self._advance(found[-1][0] if found else None, len(found) == count or size >= CHUNK_BYTES)
        return found

    def rest(self) -> list[tuple[bytes, bytes]]:
        """Return all remaining rows at once. Use this only for small sets of rows."""
        found: list[tuple[bytes, bytes]] = []
        while rows := self.rows(1024):
            found += rows
        return found

    def keys(self, count: int) -> list[bytes]:
        """Like `rows`, but only the keys, which is much cheaper."""
        found: list[bytes] = []
        if self.done:
            return found
        iterator, high = self._iterator, self._high
        key_of, move = iterator.key, iterator.next
        iterator.seek(self._at)
        size = 0
        while len(found) < count and size < _KEYS_BYTES:
            key = key_of()
            if key is None or key >= high:
                break
            found.append(key)
            size += len(key)
            move()
        self._advance(found[-1] if found else None, len(found) == count or size >= _KEYS_BYTES)
        return found

    def first(self) -> bytes | None:
        """Return the next key without moving past it, which would mean stepping over any deleted rows behind it."""
        self._iterator.seek(self._at)
        key: bytes | None = self._iterator.key()
        if key is None:
            self._engine.check(self._iterator, self._at)
        return key if key is not None and key < self._high else None

    def skip_to(self, row: bytes) -> None:
        """Skip ahead to `row`, which must come after the last row read."""
        self._at = row

    def _advance(self, last: bytes | None, more: bool) -> None:
        # The scans of a view share one iterator, so save the position for the next call to seek to.
        if last is not None:
            self._at = last + b"\0"
        if not more:
            self.done = True
            self._engine.check(self._iterator, self._at)


@final
class ScanBack:
    """Rows of [low, high) in reverse order, some at a time. Not for rows of `latest`."""

    __slots__ = ("_engine", "_iterator", "_low")

    def __init__(self, engine: Database, iterator: RdictIter, low: bytes, high: bytes) -> None:
        self._engine = engine
        self._iterator = iterator
        self._low = low
        iterator.seek_for_prev(high)
        if iterator.key() == high:
            iterator.prev()

    def rows(self, count: int) -> list[tuple[bytes, bytes]]:
        """Return the next rows, at most `count` and about 256 KiB. An empty result means that the scan is done."""
        found: list[tuple[bytes, bytes]] = []
        iterator, size = self._iterator, 0
        while len(found) < count and size < CHUNK_BYTES:
            key = iterator.key()
            if key is None or key < self._low:
                self._engine.check(iterator)
                break
            found.append((key, iterator.value()))
            size += len(found[-1][1])
            iterator.prev()
        return found
