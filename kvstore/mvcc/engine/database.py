"""RocksDB, as this store uses it: one column family, no write-ahead log, bounded memory.

After a crash RocksDB has everything up to some batch and nothing after it, since it flushes memtables in order. The
Raft log is then replayed from the applied index found there. So every batch contains the applied index, and only
`flush` makes batches durable.

Behaviour of rocksdict 0.3.29 that this module depends on:
- `write`, `get` and iterators hold the GIL, `flush` and a `get` of a list release it. A write that RocksDB delays would
  freeze the process, so `settle` waits before all memtables are full, without blocking the event loop.
- An iterator of a Snapshot object shows the newest state, not the snapshot's; only point reads show that. But an
  iterator of the database stays at the moment when it was made and can seek anywhere: this is our view.
- An iterator that meets corrupt data just stops. Only `status` reports the error.
- `items` has no `status` at all. Finishing and ingesting a table file hold the GIL, fsyncs included.
- `compact_range` releases the GIL. It can be interrupted only by permanently cancelling all background work.
- `set_options` holds the GIL through its fsyncs.
- `freeze` holds the GIL until it is done, fsync included: 4 to 24 ms for 1 GB of 64 KiB values just after a flush.
  Without a preceding flush, `freeze` also has to flush the memtables.
- An iterator does not copy its bounds or keep them alive, so its user must.
- The type stub says that `WriteOptions.disable_wal` is a method; it is a property.
- If no options for the column family are given, an existing database is opened with those of its OPTIONS file, which
  lacks the filters.
"""

import asyncio
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from struct import error as StructError
from typing import Final, cast, final

from rocksdict import (
    AccessType,
    Checkpoint,
    DbClosedError,
    Rdict,
    RdictIter,
    ReadOptions,
    WriteBatch,
)
from rocksdict import WriteOptions as RocksWriteOptions

from kvstore.common.failpoints import fail, fail_async
from kvstore.common.histogram import COMMITS, Histogram
from kvstore.mvcc import schema
from kvstore.mvcc.engine.blob_files import corrupt_blob
from kvstore.mvcc.engine.cache_size import CACHE_BYTES_MIN
from kvstore.mvcc.engine.cold_reads import SLOW_READ_SECONDS, ColdReads
from kvstore.mvcc.engine.disk_threads import DiskThreads, Rows
from kvstore.mvcc.engine.errors import StoreError, StoreInUse, read_error
from kvstore.mvcc.engine.options import (
    BUFFERS_MAX,
    CLEAN_ALL,
    MERGE_ALL,
    MERGE_EAGERLY,
    MERGE_NORMALLY,
    database_options,
    table_options,
)
from kvstore.mvcc.engine.table_file import TableFile, remove_table_file
from kvstore.mvcc.engine.tombstones import Tombstones
from kvstore.mvcc.scans import LARGE, Scan, ScanBack, large_kv
from kvstore.mvcc.slices import Budget, in_thread

_now = Histogram.now  # used only for measuring
_HOLD_SECONDS: Final = 5.0  # how long one call of `hold_compactions` postpones them
# Compactions are postponed only while level 0 has fewer files than this. RocksDB slows writes at twice as many.
_LEVEL0_HELD_MAX: Final = 20
_READS_PER_CACHE_FILL: Final = 8  # only one in this many reads fills the block cache, so it holds mostly hot blocks
_READ_AHEAD_BYTES: Final = 64 << 10
_MAINTENANCE_SECONDS: Final = 0.01  # how often growing files are written back to the disk
# Blob garbage collection stays off until this fraction of all blob data is garbage. During a large pruning, many files
# are only partly garbage for a while, and relocating their remaining values would be wasted work.
_GARBAGE_KEPT: Final = 1 / 3
_SIZE_PROPERTIES: Final = (
    "rocksdb.cur-size-all-mem-tables",
    "rocksdb.total-sst-files-size",
    "rocksdb.total-blob-file-size",
)


def _uncached(db: Rdict) -> Rdict:
    """Return a handle whose reads bypass the cache. It is needed because a multi-get ignores per-call options."""
    options = ReadOptions()
    options.fill_cache(False)  # type: ignore[call-arg]  # the stub lacks it
    handle = db.get_column_family("default")
    handle.set_read_options(options)
    return handle


def _close(cold: ColdReads, tombstones: Tombstones, handle: Rdict, db: Rdict) -> None:
    cold.close()
    try:
        handle.close()  # flushes the memtables
    finally:
        tombstones.close()
        _close_flushed(db)


def _close_flushed(db: Rdict) -> None:
    try:
        db.close()
    except Exception as error:  # rocksdict flushes again, which RocksDB refuses once its work is cancelled
        if not str(error).startswith("Shutdown in progress"):
            raise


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
        self._write_options = RocksWriteOptions()
        self._write_options.disable_wal = True  # type: ignore[method-assign, assignment]

        try:
            if not read_only:
                path.mkdir(mode=0o700, parents=True, exist_ok=True)
            options = database_options(cache_bytes)
            access = AccessType.read_only() if read_only else AccessType.read_write()
            self._db = Rdict(str(path), options, {"default": options}, access)
        except Exception as error:  # rocksdict raises plain Exceptions
            text = str(error)
            if "lock hold by current process" in text or "Resource temporarily unavailable" in text:
                raise StoreInUse(f"the store in {path} is in use by another process: stop it first") from error
            raise read_error(path, text) from error

        if not read_only:
            remove_table_file(path)  # a crash may have left a file that was being ingested
        self._db_get = self._db.get
        self._threads = DiskThreads(path)
        self._next_maintenance = 0.0
        self._reads = 0  # counts the calls of `latest_rows`
        self._uncached = _uncached(self._db)
        self.cold = ColdReads(self._db)  # prefetches rows in threads while reads wait for the disk
        self.tombstones = Tombstones(self._db)
        # This must not refer to the engine, because `on_unused` calls it after the engine is gone.
        self._close = partial(_close, self.cold, self.tombstones, self._uncached, self._db)
        self._property = self._db.property_int_value

        self._cleans_blobs = False  # whether garbage collection is on for blob files, which hold the large values
        self._must_clean_blobs = False  # forces blob garbage collection, during a defragmentation or an erasure
        self._blob_options_lock = asyncio.Lock()
        self._compactions_are_held = False  # see `hold_compactions`
        self._hold_until = 0.0  # the event loop's time at which compactions resume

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
        get = cast("Callable[[list[bytes]], Rows]", handle.get)
        began = _now()
        try:
            rows = self._threads.read(get, [schema.LATEST + key for key in keys])
        except Exception as error:
            raise self.unreadable(error) from error
        seconds = _now() - began
        if seconds > SLOW_READ_SECONDS:
            self.cold.note_slow_read(seconds)
        return rows

    def rows(self, rows: list[bytes]) -> list[bytes | None]:
        """Read rows in one batch, bypassing the cache. Use this for rows that are read once or are mostly missing."""
        try:
            return cast("Callable[[list[bytes]], Rows]", self._uncached.get)(rows)
        except Exception as error:
            raise self.unreadable(error) from error

    def unreadable(self, what: object, row: bytes = b"") -> StoreError:
        """Build the error for unreadable or invalid data, report it to `on_unreadable`, and return it.

        `what` is the cause. `row` is the affected row or the row just before it, and empty if that is unknown.
        """
        if isinstance(what, DbClosedError):  # a read that arrives while the member shuts down
            return StoreError(f"the store in {self.path} is closed")
        if "blob" in str(what).lower():  # RocksDB does not say which file it is
            with suppress(OSError, StructError):
                what = f"{what} in {corrupt_blob(self.path, row) or 'one of the blob files'}"
        error = read_error(self.path, what)
        if self._on_unreadable is not None:
            self._on_unreadable(error)
        return error

    def iterator(self) -> RdictIter:
        """Return an iterator over all current rows. While it exists the directory stays locked, even after `close`."""
        return self._db.iter()

    def scan(self, low: bytes, high: bytes) -> Scan:
        """Scan the current rows of [low, high)."""
        options = ReadOptions()
        options.set_iterate_upper_bound(high)  # so that RocksDB does not search deleted rows after the range
        return Scan(self, self._db.iter(options), low, high)

    def unchecked_rows(self, low: bytes, high: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Iterate twice as fast as `scan`, bypassing the cache. A failed read ends the iteration without an error."""
        options = ReadOptions()
        options.set_iterate_upper_bound(high)
        options.fill_cache(False)  # type: ignore[call-arg]  # the stub lacks it
        options.set_readahead_size(_READ_AHEAD_BYTES)
        return cast("Iterator[tuple[bytes, bytes]]", self._db.items(from_key=low, read_opt=options))

    def scan_back(self, low: bytes, high: bytes) -> ScanBack:
        """Scan the current rows of [low, high) in reverse order."""
        options = ReadOptions()
        options.set_iterate_lower_bound(low)
        options.set_iterate_upper_bound(high)
        return ScanBack(self, self._db.iter(options), low, high)

    def note_compaction(self) -> None:
        """Remove recent tombstones, because a client has compacted the store."""
        if self._may_compact():
            self.tombstones.remove_recent()

    def note_slow_scan(self, low: bytes, high: bytes, rows: int, lost_seconds: float) -> None:
        """Report a scan that may have crossed many tombstones. This may start a compaction of its range."""
        if self.read_only or low >= high:
            return
        if self._may_compact():
            self.tombstones.note_slow_scan(low, high, rows, lost_seconds)

    def _may_compact(self) -> bool:
        return not self._compactions_are_held and self.has_few_files()

    def check(self, iterator: RdictIter, row: bytes = b"") -> None:
        """Raise StoreError if the iterator has failed. `row` is where it may have met corrupt data."""
        try:
            iterator.status()
        except Exception as error:
            raise self.unreadable(error, row) from error

    def batch(self) -> WriteBatch:
        """An empty batch, for `write`."""
        return WriteBatch(raw_mode=True)

    def write(self, batch: WriteBatch) -> None:
        """Write all of the batch or nothing, even if there is a crash. Do not use the batch again.

        Raises StoreError: then the member must stop.
        """
        try:
            fail("storeBeforeWrite")
            began = COMMITS.now()
            self._db.write(batch, self._write_options)
            COMMITS.observe(COMMITS.now() - began)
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
            self._threads.write_back()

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

    def has_few_files(self) -> bool:
        """Whether level 0 has room for more files, staying well below the count at which RocksDB delays writes."""
        return (self._property("rocksdb.num-files-at-level0") or 0) < _LEVEL0_HELD_MAX

    def crowded(self) -> bool:
        """Whether one more full memtable would make RocksDB delay writes."""
        return (self._property("rocksdb.num-immutable-mem-table") or 0) >= BUFFERS_MAX - 1

    async def settle(self, budget: Budget) -> None:
        """Wait until RocksDB will not delay a write. Raises StoreError if a background error prevents that."""
        while self.crowded():
            if self._property("rocksdb.background-errors"):
                raise self._write_error("RocksDB could not write a file")
            await budget.stall()

    async def hold_compactions(self) -> None:
        """Postpone new compactions for the next few seconds. Long writes call this repeatedly.

        A compaction takes a whole core for seconds. During a long write, all members would start one at once, while
        their event loops are busy. They would then have to redo half of it to merge in the rest of the write.
        """
        if not self.has_few_files():
            return
        loop = asyncio.get_running_loop()
        self._hold_until = loop.time() + _HOLD_SECONDS
        if self._compactions_are_held:
            return
        self._compactions_are_held = True
        await in_thread(lambda: self._set_holding(True))
        loop.call_at(self._hold_until, self._resume_compactions, self._hold_until)

    def _resume_compactions(self, timer_time: float) -> None:
        """Resume compactions unless the hold was extended.

        `timer_time` is the timer's due time, because the loop's clock may be slightly behind it when the timer fires.
        """
        loop = asyncio.get_running_loop()
        if timer_time < self._hold_until:
            loop.call_at(self._hold_until, self._resume_compactions, self._hold_until)
        else:
            loop.run_in_executor(None, self._set_holding, False).add_done_callback(self._finish_resuming)

    def _finish_resuming(self, done: "asyncio.Future[None]") -> None:
        """Retry if resuming compactions has failed, so that files do not pile up until RocksDB delays writes."""
        if done.exception() is None:
            self._compactions_are_held = False
        else:
            self._hold_until += _HOLD_SECONDS
            self._resume_compactions(asyncio.get_running_loop().time())

    def _set_holding(self, hold: bool) -> None:
        self._set({"disable_auto_compactions": "true" if hold else "false"})

    @asynccontextmanager
    async def merging(self) -> AsyncIterator[None]:
        """While this context is open, RocksDB merges files eagerly, which removes deleted rows. Writes go on."""
        self._must_clean_blobs = True
        try:
            await self._clean_blobs()
            await in_thread(lambda: self._set(MERGE_EAGERLY))
            # RocksDB looks for compaction work only when a new file appears, so write and flush one row.
            batch = self.batch()
            batch.put(schema.META_FORMAT, self.get(schema.META_FORMAT) or schema.pack_u64(schema.FORMAT_INITIAL))
            self.write(batch)
            await self.flush()
            yield
        finally:
            self._must_clean_blobs = False
            await in_thread(lambda: self._set({name: MERGE_NORMALLY[name] for name in MERGE_EAGERLY}))

    async def merge_all(self, *, blobs: bool) -> None:
        """Make RocksDB move every file older than a second to the last level, until `merge_normally` is called.

        With `blobs`, RocksDB also rewrites blob files until none has garbage. It looks for such work only when its
        files or options change, so call this again whenever it is idle.
        """
        options = dict(MERGE_ALL)
        if blobs:
            options.update(CLEAN_ALL)
            self._must_clean_blobs = True
            await self._clean_blobs()
        await in_thread(lambda: self._set(options))

    async def merge_normally(self) -> None:
        self._must_clean_blobs = False
        await in_thread(lambda: self._set(MERGE_NORMALLY))

    @property
    def sequence(self) -> int:
        """RocksDB's sequence number of the last write."""
        return self._db.latest_sequence_number()

    def describe_files(self) -> str:
        """Return RocksDB's list of the table files and blob files that are in use."""
        return self._db.property_value("rocksdb.sstables") or ""

    @property
    def merges_left(self) -> bool:
        return bool(self._property("rocksdb.num-running-compactions") or self._property("rocksdb.compaction-pending"))

    async def flush(self) -> None:
        """Make everything durable that was written before the call."""
        try:
            await fail_async("flushBefore")
            await in_thread(self._db.flush)
            await fail_async("flushAfter")
            await self._clean_blobs()
        except Exception as error:
            raise self._write_error(error) from error

    async def _clean_blobs(self) -> None:
        """Turn blob garbage collection on or off, as needed.

        While it is on, each compaction copies a quarter of all large values, whether or not their files have garbage. A
        file that holds only garbage is deleted even while it is off.
        """
        async with self._blob_options_lock:
            garbage = self._property("rocksdb.live-blob-file-garbage-size") or 0
            total = self._property("rocksdb.live-blob-file-size") or 0
            should_clean = self._must_clean_blobs or garbage > total * _GARBAGE_KEPT
            if should_clean != self._cleans_blobs:
                options = {"enable_blob_garbage_collection": "true" if should_clean else "false"}
                await in_thread(lambda: self._set(options))
                self._cleans_blobs = should_clean

    def _set(self, options: dict[str, str]) -> None:
        with suppress(DbClosedError):
            self._db.set_options(options)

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

    def _write_error(self, what: object) -> StoreError:
        return StoreError(f"cannot write to the store in {self.path} ({what}): free or replace the disk, then restart")

    def estimated_rows(self) -> int:
        """Roughly how many rows there are. It differs between members."""
        return self._property("rocksdb.estimate-num-keys") or 0

    def size_bytes(self) -> int:
        """The size of all files and memtables."""
        return sum([self._property(name) or 0 for name in _SIZE_PROPERTIES])

    def close(self) -> None:
        self._threads.close()
        self._close()

    def on_unused(self, call: Callable[[Callable[[], None]], None]) -> None:
        """Run `call(close)`, in any thread, once this engine is no longer referenced, even by a view or a scan.

        `close` blocks, so `call` decides where to run it. Without this hook, Python would close the database as soon as
        the last reference is gone, while holding the GIL.
        """
        weakref.finalize(self, call, self._close).atexit = False  # do not run it when the interpreter exits


def open_read_only(path: Path) -> Engine:
    """Open a database without creating, locking or writing anything. Raises StoreError."""
    return Engine(path, read_only=True)
