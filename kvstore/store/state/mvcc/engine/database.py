"""RocksDB, as this store uses it: one column family, no write-ahead log, bounded memory.

After a crash RocksDB has everything up to some batch and nothing after it, since it flushes memtables in order. The
Raft log is then replayed from the applied index found there. So every batch contains the applied index, and only
`flush` makes batches durable.

    row          the key of a RocksDB entry, as opposed to a client's key
    `latest`     the rows that hold the current KeyValue of each client key
    merge        what RocksDB calls a compaction; here, a *compaction* is always a client's request

A write holds the GIL, so one that RocksDB delays would freeze the process. Writers call `wait_for_memtable` to avoid
that. ../DESIGN.md lists the other behaviour of rocksdict that matters here.
"""

import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from struct import error as StructError
from typing import Final, cast, final

from rocksdict import AccessType, Checkpoint, DbClosedError, Rdict, RdictIter, ReadOptions, WriteBatch
from rocksdict import WriteOptions as RocksWriteOptions

from kvstore.common.failpoints import fail, fail_async
from kvstore.common.histogram import COMMITS, Histogram
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine.blob_files import corrupt_blob
from kvstore.store.state.mvcc.engine.cache_size import CACHE_BYTES_MIN
from kvstore.store.state.mvcc.engine.cold_reads import SLOW_READ_SECONDS, ColdReads
from kvstore.store.state.mvcc.engine.disk_threads import MultiGet, WriteBack, new_thread_pool, read_rows
from kvstore.store.state.mvcc.engine.errors import StoreError, StoreInUse, read_error
from kvstore.store.state.mvcc.engine.merge_control import MergeHold, MergeMode
from kvstore.store.state.mvcc.engine.options import BUFFERS_MAX, database_options, table_options
from kvstore.store.state.mvcc.engine.table_file import TableFile, remove_table_file
from kvstore.store.state.mvcc.engine.tombstones import Tombstones
from kvstore.store.state.mvcc.scans import CHUNK_BYTES, LARGE, Scan, ScanBack, large_kv
from kvstore.store.state.mvcc.slices import Budget, in_thread

_now = Histogram.now  # saves reads an attribute lookup
_LEVEL0_FILES_MAX: Final = 20  # RocksDB slows writes when level 0 has twice as many files
_READS_PER_CACHE_FILL: Final = 8  # only one in this many reads fills the block cache, so it holds mostly hot blocks
_READ_AHEAD_BYTES: Final = 64 << 10
_MAINTENANCE_SECONDS: Final = 0.01  # how often growing files are written back to the disk
_SIZE_PROPERTIES: Final = (
    "rocksdb.cur-size-all-mem-tables",
    "rocksdb.total-sst-files-size",
    "rocksdb.total-blob-file-size",
)


@final
class Engine:
    """The open database."""

    def __init__(
        self,
        path: Path,
        *,
        read_only: bool = False,
        on_unreadable: Callable[[StoreError], object] | None = None,
        cache_bytes: int = CACHE_BYTES_MIN,
    ) -> None:
        """Open the database. With read_only, nothing is created, locked or written. Raises StoreError.

        on_unreadable: called, in any thread, before a read raises StoreError. A member exits there, so that no client
        gets a response that is based on a failed read.
        """
        self.path = path
        self.read_only = read_only
        self._on_unreadable = on_unreadable
        self._db = _open_database(path, read_only=read_only, cache_bytes=cache_bytes)
        self._property = self._db.property_int_value
        self._threads = new_thread_pool()

        self._db_get = self._db.get
        self._uncached = _uncached_handle(self._db)
        self._reads = 0  # counts the calls of `latest_rows`
        self.cold = ColdReads(self._db)  # warms the caches in threads while reads wait for the disk

        self._write_options = RocksWriteOptions()
        self._write_options.disable_wal = True  # type: ignore[method-assign, assignment]  # the stub has a method
        self._write_back = WriteBack(self._threads, path)
        self._next_maintenance = 0.0

        self.tombstones = Tombstones(self._db)  # merges the ranges that have many deleted rows
        self.merge_mode = MergeMode(self._db)
        self._merge_hold = MergeHold(self._db)

        # This must not refer to the engine, because `on_unused` calls it after the engine is gone.
        self._close = partial(_close_database, self._db, self._uncached, self.cold, self.tombstones)

    def close(self) -> None:
        self._threads.shutdown()
        self._close()

    def on_unused(self, call: Callable[[Callable[[], None]], None]) -> None:
        """Run `call(close)`, in any thread, once this engine is no longer referenced, even by a view or a scan.

        `close` blocks, so `call` decides where to run it. Without this hook, Python would close the database as soon as
        the last reference is gone, while holding the GIL.
        """
        weakref.finalize(self, call, self._close).atexit = False  # do not run it when the interpreter exits

    # Point reads

    def get(self, row: bytes) -> bytes | None:
        began = _now()
        try:
            value: bytes | None = self._db_get(row)
        except Exception as error:
            raise self.unreadable(error, row) from error
        seconds = _now() - began
        if seconds > SLOW_READ_SECONDS:
            self.cold.note_slow_read(seconds)
        return value

    def get_first(self, rows: list[bytes]) -> list[bytes | None]:
        """Read rows until their values fill a step, and return those values.

        A multi-get is a little faster, but cannot stop, and each of its rows may have megabytes.
        """
        values: list[bytes | None] = []
        size = 0
        began = _now()
        try:
            for value in map(self._db_get, rows):
                values.append(value)
                size += len(value or b"")
                if size >= CHUNK_BYTES:
                    break
        except Exception as error:
            raise self.unreadable(error, rows[len(values)]) from error
        seconds = _now() - began
        if seconds > SLOW_READ_SECONDS:
            self.cold.note_slow_read(seconds)
        return values

    def get_latest(self, key: bytes) -> bytes | None:
        """The encoded KeyValue of a live key."""
        kv = self.get(schema.LATEST + key)
        if kv is not None and kv[0] == LARGE:  # the row only points to the event that holds the value
            return large_kv(self, kv)
        return kv

    def latest_rows(self, keys: list[bytes]) -> list[bytes | None]:
        """Read raw rows of `latest` in one batch. This takes 1/3 to 2/3 of the time of reading them one by one."""
        self._reads += 1
        fills_cache = self._reads % _READS_PER_CACHE_FILL == 0
        handle = self._db if fills_cache else self._uncached
        get = cast("MultiGet", handle.get)
        began = _now()
        try:
            values = read_rows(self._threads, get, [schema.LATEST + key for key in keys])
        except Exception as error:
            raise self.unreadable(error) from error
        seconds = _now() - began
        if seconds > SLOW_READ_SECONDS:
            self.cold.note_slow_read(seconds)
        return values

    def get_uncached(self, rows: list[bytes]) -> list[bytes | None]:
        """Read rows in one batch, bypassing the cache. Use this for rows that are read once or are mostly missing."""
        try:
            return cast("MultiGet", self._uncached.get)(rows)
        except Exception as error:
            raise self.unreadable(error) from error

    # Scans

    def iterator(self) -> RdictIter:
        """Return an iterator over all current rows. While it exists the directory stays locked, even after `close`."""
        return self._db.iter()

    def scan(self, low: bytes, high: bytes) -> Scan:
        """Scan the current rows of [low, high)."""
        options = ReadOptions()
        options.set_iterate_upper_bound(high)  # so that RocksDB does not search deleted rows after the range
        if low[:1] == schema.EVENT:  # events are scanned once, and would evict the blocks that are read often
            options.fill_cache(False)  # type: ignore[call-arg]  # the stub lacks it
        return Scan(self, self._db.iter(options), low, high)

    def scan_back(self, low: bytes, high: bytes) -> ScanBack:
        """Scan the current rows of [low, high) in reverse order."""
        options = ReadOptions()
        options.set_iterate_upper_bound(high)
        return ScanBack(self, self._db.iter(options), low, high)

    def unchecked_rows(self, low: bytes, high: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Iterate twice as fast as `scan`, bypassing the cache. A failed read ends the iteration without an error.

        The caller must keep `high` alive, since the iterator does not copy its bound.
        """
        options = ReadOptions()
        options.set_iterate_upper_bound(high)
        options.fill_cache(False)  # type: ignore[call-arg]  # the stub lacks it
        options.set_readahead_size(_READ_AHEAD_BYTES)
        return cast("Iterator[tuple[bytes, bytes]]", self._db.items(from_key=low, read_opt=options))

    # Writes

    def batch(self) -> WriteBatch:
        """An empty batch, for `write`."""
        return WriteBatch(raw_mode=True)

    def write(self, batch: WriteBatch) -> None:
        """Write all of the batch or nothing, even if there is a crash. Do not use the batch again.

        Raises StoreError: then the member must stop.
        """
        try:
            fail("storeBeforeWrite")
            began = Histogram.now()
            self._db.write(batch, self._write_options)
            COMMITS.observe(Histogram.now() - began)
            fail("storeAfterWrite")
            if began >= self._next_maintenance:
                self._next_maintenance = began + _MAINTENANCE_SECONDS
                self._maintain()
        except Exception as error:
            raise self._write_error(error) from error

    def _maintain(self) -> None:
        """Start the background work that recent writes have made necessary."""
        if self.has_few_files():
            self.tombstones.flush_if_many()
        if self._property("rocksdb.num-running-flushes") or self._property("rocksdb.num-running-compactions"):
            self._write_back.start()

    def are_memtables_full(self) -> bool:
        """Whether one more full memtable would make RocksDB delay writes."""
        return (self._property("rocksdb.num-immutable-mem-table") or 0) >= BUFFERS_MAX - 1

    async def wait_for_memtable(self, budget: Budget) -> None:
        """Wait until RocksDB will not delay a write. Raises StoreError if a background error prevents that."""
        while self.are_memtables_full():
            if self._property("rocksdb.background-errors"):
                raise self._write_error("RocksDB could not write a file")
            await budget.stall()

    @contextmanager
    def table_file(self) -> Iterator[TableFile]:
        """An empty file, for `ingest`."""
        try:
            yield TableFile(self.path, table_options(), self._write_error)
        finally:
            with suppress(OSError):
                remove_table_file(self.path)

    def ingest(self, file: TableFile) -> None:
        """Add all rows of a finished file, durably. Call `flush` first, or RocksDB flushes while it holds the GIL."""
        file.move_into(self._db)

    async def flush(self) -> None:
        """Make everything durable that was written before the call."""
        try:
            await fail_async("flushBefore")
            await in_thread(self._db.flush)
            await fail_async("flushAfter")
            await self.merge_mode.update_blob_cleaning()
        except Exception as error:
            raise self._write_error(error) from error

    def freeze(self, path: Path) -> None:
        """Create a frozen copy (a RocksDB checkpoint) in the new folder `path`, which must be on the same disk.

        The copy consists of hard links, so it takes no space. Call `flush` just before. Raises StoreError.
        """
        try:
            Checkpoint(self._db).create_checkpoint(str(path))
        except Exception as error:
            raise StoreError(
                f"cannot make a checkpoint in {path} ({error}): free or replace the disk, then restart"
            ) from error

    # Merges

    def has_few_files(self) -> bool:
        """Whether level 0 has room for more files, staying well below the count at which RocksDB delays writes."""
        return (self._property("rocksdb.num-files-at-level0") or 0) < _LEVEL0_FILES_MAX

    @property
    def merges_left(self) -> bool:
        """Whether a merge is running or pending."""
        return bool(self._property("rocksdb.num-running-compactions") or self._property("rocksdb.compaction-pending"))

    async def hold_merges(self) -> None:
        """Postpone new merges for a few seconds, unless files are piling up. Long writes call this repeatedly."""
        if self.has_few_files():
            await self._merge_hold.extend()

    @asynccontextmanager
    async def merging(self) -> AsyncIterator[None]:
        """While this context is open, RocksDB merges files eagerly, which removes deleted rows. Writes go on."""
        async with self.merge_mode.eager():
            # RocksDB looks for files to merge only when a new one appears, so write and flush one row.
            batch = self.batch()
            batch.put(schema.META_FORMAT, self.get(schema.META_FORMAT) or schema.pack_u64(schema.FORMAT_INITIAL))
            self.write(batch)
            await self.flush()
            yield

    def note_compaction(self) -> None:
        """Remove recent tombstones, because a client has compacted the store."""
        if self._may_merge():
            self.tombstones.remove_recent()

    def note_slow_scan(self, low: bytes, high: bytes, rows: int, lost_seconds: float) -> None:
        """Report a scan that may have crossed many tombstones. This may start a merge of its range."""
        if self.read_only or low >= high:
            return
        if self._may_merge():
            self.tombstones.note_slow_scan(low, high, rows, lost_seconds)

    def _may_merge(self) -> bool:
        return not self._merge_hold.is_held and self.has_few_files()

    # Statistics

    @property
    def sequence(self) -> int:
        """RocksDB's sequence number of the last write."""
        return self._db.latest_sequence_number()

    def describe_files(self) -> str:
        """Return RocksDB's list of the table files and blob files that are in use."""
        return self._db.property_value("rocksdb.sstables") or ""

    def estimated_rows(self) -> int:
        """Roughly how many rows there are. It differs between members."""
        return self._property("rocksdb.estimate-num-keys") or 0

    def size_bytes(self) -> int:
        """The size of all files and memtables."""
        return sum([self._property(name) or 0 for name in _SIZE_PROPERTIES])

    # Errors

    def raise_if_failed(self, iterator: RdictIter, row: bytes = b"") -> None:
        """Raise StoreError if the iterator has failed. `row` is where it may have met corrupt data."""
        try:
            iterator.status()
        except Exception as error:
            raise self.unreadable(error, row) from error

    def unreadable(self, cause: object, row: bytes = b"") -> StoreError:
        """Build the error for unreadable or invalid data, report it to `on_unreadable`, and return it.

        `row` is the affected row or the row just before it, and empty if that is unknown.
        """
        if isinstance(cause, DbClosedError):  # a read that arrives while the member shuts down
            return StoreError(f"the store in {self.path} is closed")
        if "blob" in str(cause).lower():  # RocksDB does not say which file it is
            with suppress(OSError, StructError):
                cause = f"{cause} in {corrupt_blob(self.path, row) or 'one of the blob files'}"
        error = read_error(self.path, cause)
        if self._on_unreadable is not None:
            self._on_unreadable(error)
        return error

    def _write_error(self, cause: object) -> StoreError:
        return StoreError(f"cannot write to the store in {self.path} ({cause}): free or replace the disk, then restart")


def open_read_only(path: Path) -> Engine:
    """Open a database without creating, locking or writing anything. Raises StoreError."""
    return Engine(path, read_only=True)


def _open_database(path: Path, *, read_only: bool, cache_bytes: int) -> Rdict:
    """Open or create a database. With read_only, nothing is created, locked or written. Raises StoreError."""
    try:
        if not read_only:
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
        options = database_options(cache_bytes)
        access = AccessType.read_only() if read_only else AccessType.read_write()
        # Without options of its own, the column family would get those of the OPTIONS file, which lacks the filters.
        db = Rdict(str(path), options, {"default": options}, access)
    except Exception as error:  # rocksdict raises plain Exceptions
        text = str(error)
        if "lock hold by current process" in text or "Resource temporarily unavailable" in text:
            raise StoreInUse(f"the store in {path} is in use by another process: stop it first") from error
        raise read_error(path, text) from error

    if not read_only:
        remove_table_file(path)  # a crash may have left a file that was being ingested
    return db


def _uncached_handle(db: Rdict) -> Rdict:
    """Return a handle whose reads bypass the cache. It is needed because a multi-get ignores per-call options."""
    options = ReadOptions()
    options.fill_cache(False)  # type: ignore[call-arg]  # the stub lacks it
    handle = db.get_column_family("default")
    handle.set_read_options(options)
    return handle


def _close_database(db: Rdict, uncached: Rdict, cold: ColdReads, tombstones: Tombstones) -> None:
    """Close both handles, and stop the threads that use them. This blocks."""
    cold.close()
    try:
        uncached.close()  # flushes the memtables
    finally:
        tombstones.close()  # may cancel RocksDB's background work, so the flush comes first
        _close_flushed(db)


def _close_flushed(db: Rdict) -> None:
    try:
        db.close()
    except Exception as error:  # rocksdict flushes again, which RocksDB refuses once its work is cancelled
        if not str(error).startswith("Shutdown in progress"):
            raise
