"""The rows of tasks. Reads see the changes of the current write group, and writes are committed with it.

A large value is stored in pieces of PIECE_BYTES. The first piece is in the row itself, and each further one in the row
`p ROW INDEX`. The last piece is always shorter than PIECE_BYTES, even if that makes it empty, and so marks the end.

`work_bytes` is a running total of the large values that were read or written. A command bounds its work by stopping
once the total has grown by some limit. All members must stop at the same point, so a read that only one member makes,
as for sending a task to a worker, uses `peek_large`, which is not counted.
"""

from struct import Struct
from typing import Final, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.store import EngineReader

# Larger values are split, because RocksDB would move them to blob files, which this store never garbage-collects.
PIECE_BYTES: Final = schema.LARGE_BYTES - 96  # a margin below that threshold; part of the stored format
_PIECES: Final = b"p"
_INDEX: Final = Struct(">H")
# A task's definition is usually read again within milliseconds, to send it and to delete it. So small ones are cached.
_CACHED_ROWS_MAX: Final = 4096
_CACHED_BYTES_MAX: Final = 512


@final
class TaskRows:
    def __init__(self, store: EngineReader) -> None:
        self._store = store
        self.changes: dict[bytes, bytes | None] = {}  # the changes of the current write group; None is a deletion
        self.size_bytes = 0  # the approximate size of `changes`
        self.work_bytes = 0
        # While the leader measures backlogs, it puts a set here to collect the keys of all changed rows.
        self.committed_rows: set[bytes] | None = None
        self._cached: dict[bytes, bytes] = {}  # the current values of some rows that `put_large` has written

    def committed(self) -> None:
        """Called once the changes are in the store. Begins the next write group."""
        if self.committed_rows is not None:
            self.committed_rows.update(self.changes)
        self.changes = {}
        self.size_bytes = 0

    def reload(self) -> None:
        """Stop collecting changed rows and empty the cache, because a snapshot has replaced the state."""
        self.committed_rows = None
        self._cached = {}

    def charge_work(self, size: int) -> None:
        """Count other work as if it had read `size` bytes of large values, so that the same limits bound it."""
        self.work_bytes += size

    def get(self, row: bytes) -> bytes | None:
        if row in self.changes:
            return self.changes[row]
        return self._cached.get(row) or self._store.get(schema.TASK + row)

    def put(self, row: bytes, value: bytes | None) -> None:
        """Write a row, or delete it if `value` is None."""
        self.changes[row] = value
        if row in self._cached:
            del self._cached[row]
        self.size_bytes += len(row)
        if value:
            self.size_bytes += len(value)

    def put_indexes(self, prefixes: tuple[bytes, ...], suffix: bytes, value: bytes | None) -> None:
        """Put the row `prefix + suffix` for each prefix: b"" adds it, and None deletes it. No such row is cached."""
        for prefix in prefixes:
            self.changes[prefix + suffix] = value
        self.size_bytes += len(prefixes) * len(suffix)  # an estimate that leaves out the prefixes

    def drop(self, row: bytes) -> None:
        """Delete a row that was never overwritten. If the current write group created it, no tombstone is written."""
        self._cached.pop(row, None)
        uncommitted_value = self.changes.pop(row, None)
        was_created_in_group = uncommitted_value is not None
        if not was_created_in_group:
            self.put(row, None)

    def scan(self, low: bytes, high: bytes, count: int) -> list[tuple[bytes, bytes]]:
        """Return the first `count` rows of [low, high)."""
        changed = {row: value for row, value in self.changes.items() if low <= row < high}
        deleted = list(changed.values()).count(None)
        needed = count + deleted  # each deletion may hide a stored row

        scan = self._store.scan(schema.TASK + low, schema.TASK + high)
        stored: list[tuple[bytes, bytes]] = []
        while len(stored) < needed:
            page = scan.rows(needed - len(stored))
            if not page:
                break
            stored += [(row[1:], value) for row, value in page]  # without the one-byte prefix schema.TASK
        if not changed:
            return stored

        merged = sorted({**dict(stored), **changed}.items())
        return [(row, value) for row, value in merged if value is not None][:count]

    # Values that may be large are stored in pieces.

    def put_large(self, row: bytes, value: bytes) -> None:
        size = len(value)
        if size >= PIECE_BYTES:
            self._put_pieces(row, value)
            return
        self.put(row, value)
        if size <= _CACHED_BYTES_MAX:
            if len(self._cached) == _CACHED_ROWS_MAX:
                self._cached = {}
            self._cached[row] = value

    def _put_pieces(self, row: bytes, value: bytes) -> None:
        self.work_bytes += len(value)
        self.put(row, value[:PIECE_BYTES])
        for index in range(1, len(value) // PIECE_BYTES + 1):
            self.put(_piece_row(row, index), value[index * PIECE_BYTES : (index + 1) * PIECE_BYTES])

    def get_large(self, row: bytes) -> bytes | None:
        piece = self.get(row)
        if piece is None or len(piece) < PIECE_BYTES:
            return piece
        value = self.get_part(row, start=0)
        self.work_bytes += len(value)
        return value

    def peek_large(self, row: bytes) -> bytes:
        """Read an existing value without adding to `work_bytes`, because that counter must match on all members."""
        piece = self.get(row)
        if piece is not None and len(piece) < PIECE_BYTES:
            return piece
        return self.get_part(row, start=0)

    def get_part(self, row: bytes, start: int, size: int | None = None) -> bytes:
        """Return part of an existing large value: `size` bytes from `start` on, or all the rest."""
        index, skipped = divmod(start, PIECE_BYTES)
        end = None if size is None else skipped + size
        pieces: list[bytes] = []
        while True:
            piece = self.get(_piece_row(row, index) if index else row)
            assert piece is not None, f"a piece of {row!r} is gone"
            pieces.append(piece)
            is_last = len(piece) != PIECE_BYTES
            has_enough = end is not None and len(pieces) * PIECE_BYTES >= end
            if is_last or has_enough:
                break
            index += 1
        return b"".join(pieces)[skipped:end]

    def delete_large(self, row: bytes, size: int | None = None) -> int:
        """Delete a large value and return its size. Passing `size` saves a read."""
        if size is None:
            size = len(self.get_large(row) or b"")
        if size >= PIECE_BYTES:
            for index in range(1, size // PIECE_BYTES + 1):
                self.put(_piece_row(row, index), None)
        self.put(row, None)
        return size


def _piece_row(row: bytes, index: int) -> bytes:
    return _PIECES + row + _INDEX.pack(index)
