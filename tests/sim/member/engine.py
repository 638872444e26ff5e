"""MemoryEngine: an in-memory replacement for RocksDB, which loses data in a crash as RocksDB without a WAL does.

RocksDB writes its memtables out in order. So a crash keeps all flushed batches, and possibly a prefix of the later
ones. Iterators see a stable view: a write copies the rows if an iterator still uses them, which is cheap because a
simulated store is small.

The rows of a directory are kept in a Rows object that outlives the process. A file in the directory holds the object's
name, so the rows follow the directory when it is renamed. A frozen copy is a single file of rows, and a store that is
opened in a directory with only that file starts with those rows.
"""

import asyncio
import os
import sys
import weakref
import zlib
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from struct import Struct
from typing import Any, Final, TypeAlias, final

from kvstore.store.state.mvcc.engine import StoreError, StoreInUse, corrupt_store
from kvstore.store.state.mvcc.scans import LARGE, Scan, ScanBack, large_kv
from kvstore.store.state.mvcc.slices import Budget, in_thread
from raft.testing.loop import SECOND, Process
from tests.sim.raft.rng import SimRng

CHECKPOINT: Final = "000001.sst"  # named like an immutable file, so that it is sent as those are
_NAME: Final = "NAME"
_LENGTHS: Final = Struct(">II")
_Change: TypeAlias = tuple[bytes, bytes | None]  # (key, value); the value is None for a delete
_ROW_BYTES: Final = 20  # overhead per row, roughly what RocksDB counts


@final
class MemoryBatch:
    def __init__(self) -> None:
        self.changes: list[tuple[bytes, bytes | None, bytes | None]] = []  # (key, end of a range delete, value)
        self._size = 12

    def put(self, key: bytes, value: bytes) -> None:
        self.changes.append((key, None, value))
        self._size += len(key) + len(value) + _ROW_BYTES

    __setitem__ = put

    def delete(self, key: bytes) -> None:
        self.changes.append((key, None, None))
        self._size += len(key) + _ROW_BYTES

    def delete_range(self, low: bytes, high: bytes) -> None:
        self.changes.append((low, high, None))
        self._size += len(low) + len(high) + _ROW_BYTES

    def size_in_bytes(self) -> int:
        return self._size

    def is_empty(self) -> bool:
        return not self.changes


@final
class MemoryFile:
    """Stands in for a TableFile."""

    def __init__(self) -> None:
        self.batch = MemoryBatch()

    def add(self, rows: list[bytes], values: list[bytes]) -> None:
        for row, value in zip(rows, values, strict=True):
            assert self.batch.is_empty() or row > self.batch.changes[-1][0], "the rows of a file must be in order"
            self.batch.put(row, value)

    async def finish(self) -> None:
        await in_thread(lambda: None)


@final
class Table:
    """An in-memory table of rows, sorted by key."""

    def __init__(self, keys: list[bytes] | None = None, values: dict[bytes, bytes] | None = None) -> None:
        self.keys = keys or []
        self.values = values or {}

    def copy(self) -> Table:
        return Table(self.keys[:], self.values.copy())

    def rewrite(self, old: bytes, new: bytes) -> None:
        self.values = {key: value.replace(old, new) for key, value in self.values.items()}

    def encode(self) -> bytes:
        return b"".join([_LENGTHS.pack(len(key), len(self.values[key])) + key + self.values[key] for key in self.keys])

    @classmethod
    def decode(cls, data: bytes) -> Table:
        table = cls()
        at = 0
        while at < len(data):
            key_size, value_size = _LENGTHS.unpack_from(data, at)
            key = data[at + 8 : at + 8 + key_size]
            table.keys.append(key)
            table.values[key] = data[at + 8 + key_size : at + 8 + key_size + value_size]
            at += 8 + key_size + value_size
        return table

    def apply(self, batch: MemoryBatch) -> None:
        keys = self.keys
        values = self.values
        for key, high, value in batch.changes:
            if value is not None:
                if key not in values:
                    if not keys or key > keys[-1]:
                        keys.append(key)
                    else:
                        insort(keys, key)
                values[key] = value
            elif high is None:
                if values.pop(key, None) is not None:
                    del keys[bisect_left(keys, key)]
            else:
                first = bisect_left(keys, key)
                end = bisect_left(keys, high)
                for gone in keys[first:end]:
                    del values[gone]
                del keys[first:end]


@final
class Rows:
    """The rows in one directory, which persist while no process is running."""

    def __init__(self, table: Table) -> None:
        self.durable = table
        self.unflushed: list[MemoryBatch] = []
        self.open = False

    def crash(self, rng: SimRng) -> None:
        """Simulate a crash. A random prefix of the unflushed batches survives, as if RocksDB had flushed by itself."""
        kept = rng.choice([0, 0, rng.below(len(self.unflushed) + 1)])
        self.flush(kept)
        self.unflushed = []
        self.open = False

    def flush(self, count: int) -> None:
        for batch in self.unflushed[:count]:
            self.durable.apply(batch)
        del self.unflushed[:count]


def frozen_rows_at(path: Path) -> Rows:
    """Return the initial rows of a directory that no engine has opened yet: those of its frozen copy, if any."""
    file = path / CHECKPOINT
    return Rows(Table.decode(file.read_bytes()) if file.exists() else Table())


@final
class RowsOnDisk:
    """The rows of all store directories on one simulated machine."""

    def __init__(self) -> None:
        self._rows: dict[str, Rows] = {}

    def at(self, path: Path) -> Rows:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        name = path / _NAME
        if not name.exists():
            self._rows[str(len(self._rows))] = frozen_rows_at(path)
            name.write_text(str(len(self._rows) - 1))
        return self._rows[name.read_text()]

    def crash(self, rng: SimRng) -> None:
        for rows in self._rows.values():
            rows.crash(rng)

    def rewrite(self, old: bytes, new: bytes) -> None:
        """Flush all rows, and replace a part of their values."""
        for rows in self._rows.values():
            rows.flush(len(rows.unflushed))
            rows.durable.rewrite(old, new)


@final
class MemoryIterator:
    """An iterator over the rows as they were when it was created."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._at = 0

    def seek(self, key: bytes) -> None:
        self._at = bisect_left(self._table.keys, key)

    def seek_for_prev(self, key: bytes) -> None:
        self._at = bisect_right(self._table.keys, key) - 1

    def prev(self) -> None:
        self._at -= 1

    def key(self) -> bytes | None:
        keys = self._table.keys
        return keys[self._at] if 0 <= self._at < len(keys) else None

    def value(self) -> bytes:
        return self._table.values[self._table.keys[self._at]]

    def next(self) -> None:
        self._at += 1


@final
class NoDisk:
    """Stands in for ColdReads, since all rows are in memory."""

    def is_active(self) -> bool:
        return False


@final
class MemoryEngine:
    """An in-memory implementation of the interface of kvstore.store.state.mvcc.engine.Engine."""

    def __init__(self, path: Path, rows: Rows, process: Process) -> None:
        if rows.open:
            raise StoreInUse(f"the store in {path} is in use")
        rows.open = True
        self.path = path
        self.read_only = False
        self.cold = NoDisk()
        self._process = process
        self._rows = rows
        self._table = rows.durable.copy()

    def rewrite(self, old: bytes, new: bytes) -> None:
        self._table.rewrite(old, new)

    def get(self, row: bytes) -> bytes | None:
        return self._table.values.get(row)

    def get_first(self, rows: list[bytes]) -> list[bytes | None]:
        return [self.get(row) for row in rows[:3]]  # so few that callers have to come back for the rest

    def latest_rows(self, keys: list[bytes]) -> list[bytes | None]:
        return [self.get(b"l" + key) for key in keys]

    def get_uncached(self, rows: list[bytes]) -> list[bytes | None]:
        return [self.get(row) for row in rows]

    def get_latest(self, key: bytes) -> bytes | None:
        kv = self.get(b"l" + key)
        return large_kv(self, kv) if kv is not None and kv[0] == LARGE else kv  # type: ignore[arg-type]

    def iterator(self) -> Any:
        return MemoryIterator(self._table)

    def scan(self, low: bytes, high: bytes) -> Scan:
        return Scan(self, self.iterator(), low, high)  # type: ignore[arg-type]

    def scan_back(self, low: bytes, high: bytes) -> ScanBack:
        return ScanBack(self, self.iterator(), low, high)  # type: ignore[arg-type]

    def note_compaction(self) -> None:
        pass

    def note_slow_scan(self, low: bytes, high: bytes, rows: int, lost_seconds: float) -> None:
        pass

    def raise_if_failed(self, iterator: object, row: bytes = b"") -> None:
        pass

    def unreadable(self, what: object, row: bytes = b"") -> StoreError:
        return corrupt_store(self.path, what)

    def batch(self) -> MemoryBatch:
        return MemoryBatch()

    def write(self, batch: MemoryBatch) -> None:
        if sys.getrefcount(self._table) > 2:  # `self` and the argument make two references; any more are iterators
            self._table = self._table.copy()
        self._table.apply(batch)
        self._rows.unflushed.append(batch)

    def unchecked_rows(self, low: bytes, high: bytes) -> Iterator[tuple[bytes, bytes]]:
        return iter([(row, self._table.values[row]) for row in self._table.keys if low <= row < high])

    def table_file(self) -> nullcontext[MemoryFile]:
        return nullcontext(MemoryFile())

    def ingest(self, file: MemoryFile) -> None:
        self.write(file.batch)
        self._flush()

    def has_few_files(self) -> bool:
        return True

    def are_memtables_full(self) -> bool:
        return False

    async def wait_for_memtable(self, budget: Budget) -> None:
        pass

    async def flush(self) -> None:
        await in_thread(self._flush)
        if delay := self._process.thread_delay():  # writing a table takes far longer than an fsync of the log
            await asyncio.sleep(30 * delay / SECOND)

    def _flush(self) -> None:
        self._rows.flush(len(self._rows.unflushed))

    async def hold_merges(self) -> None:
        pass

    def freeze(self, path: Path) -> None:
        path.mkdir(mode=0o700)
        rows = self._table.encode()
        (path / CHECKPOINT).write_bytes(rows)
        os.utime(path / CHECKPOINT, (0, zlib.crc32(rows) >> 1))  # a file's tag must not depend on real time

    def on_unused(self, call: Callable[[Callable[[], None]], None]) -> None:
        weakref.finalize(self, _unused, self._process, call, self._rows).atexit = False

    def estimated_rows(self) -> int:
        return len(self._table.keys)

    def size_bytes(self) -> int:
        return sum(map(len, self._table.keys)) + sum(map(len, self._table.values.values()))

    def close(self) -> None:
        _close(self._rows)


def _close(rows: Rows) -> None:
    rows.flush(len(rows.unflushed))
    rows.open = False


def _unused(process: Process, call: Callable[[Callable[[], None]], None], rows: Rows) -> None:
    """Close an engine whose last reference is gone.

    The closing is scheduled in the engine's process, because the finalizer may run in another simulated process.
    """
    if process.alive:
        process.call_soon(call, lambda: _close(rows))
