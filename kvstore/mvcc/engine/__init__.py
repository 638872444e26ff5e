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
- `compact_range` releases the GIL. Only cancelling all background work, for good, interrupts it.
- `set_options` holds the GIL through its fsyncs.
- `freeze` holds the GIL until it is done, fsync included: 4 to 24 ms for 1 GB of 64 KiB values just after a flush.
  Without one it also takes the time to flush what is in memory.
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
    BlockBasedOptions,
    Cache,
    Checkpoint,
    DbClosedError,
    DBCompressionType,
    Options,
    Rdict,
    RdictIter,
    ReadOptions,
    WriteBatch,
)
from rocksdict import WriteOptions as RocksWriteOptions

from kvstore.common.descriptors import store_files_max
from kvstore.common.failpoints import fail, fail_async
from kvstore.common.histogram import COMMITS, Histogram
from kvstore.mvcc import schema
from kvstore.mvcc.engine.blob_files import corrupt_blob
from kvstore.mvcc.engine.cache_size import CACHE_BYTES_MIN
from kvstore.mvcc.engine.cold_reads import SLOW_READ_SECONDS, ColdReads
from kvstore.mvcc.engine.disk_threads import DiskThreads, Rows
from kvstore.mvcc.engine.table_file import TableFile, remove_table_file
from kvstore.mvcc.engine.tombstones import Tombstones, compact_dense_files
from kvstore.mvcc.scans import LARGE, Scan, ScanBack, large_kv
from kvstore.mvcc.slices import Budget, in_thread

_now = Histogram.now  # used only for measuring
BUFFER_BYTES: Final = 32 << 20  # the size of a memtable
_BUFFERS_MAX: Final = 3  # one being written, two being flushed
_FILES_MERGED: Final = 8  # number of level-0 files that triggers a compaction
_HOLD_SECONDS: Final = 5.0
# Compactions are postponed only while level 0 has fewer files than this. RocksDB slows writes at twice as many.
_LEVEL0_HELD_MAX: Final = 20
_CACHED_READS: Final = 8  # only one in this many reads fills the block cache, so it holds mostly hot blocks
_LOG_BYTES_MAX: Final = 4 << 20  # the size of each of the files LOG and LOG.old.*, in which RocksDB describes its work
_READ_AHEAD_BYTES: Final = 64 << 10
_PUSH_SECONDS: Final = 0.01  # how often growing files are written back to the disk
# Maximum write rate in bytes per second. RocksDB's limiter starts at 1/20 of this, and can double its rate in 7 s.
_WRITE_RATE_MAX: Final = 3200 << 20
# Compactions relocate the live values from this fraction of the blob files, starting with the oldest.
_BLOBS_CHECKED: Final = 0.25
_GARBAGE_MAX: Final = 0.5  # a compaction begins if more than this fraction of the oldest blob files is garbage
# Blob garbage collection stays off until this fraction of all blob data is garbage. During a large pruning, many files
# are only partly garbage for a while, and relocating their remaining values would be wasted work.
_GARBAGE_KEPT: Final = 1 / 3
_MERGE_EAGERLY: Final = {"level0_file_num_compaction_trigger": "1", "blob_garbage_collection_age_cutoff": "1.0"}
_MERGE_ALL: Final = {"level0_file_num_compaction_trigger": "1", "ttl": "1"}
_CLEAN_ALL: Final = {"blob_garbage_collection_age_cutoff": "1", "blob_garbage_collection_force_threshold": "1e-15"}
_MERGE_NORMALLY: Final = {
    "level0_file_num_compaction_trigger": str(_FILES_MERGED),
    "ttl": str(30 * 86_400),  # RocksDB's default
    "blob_garbage_collection_age_cutoff": str(_BLOBS_CHECKED),
    "blob_garbage_collection_force_threshold": str(_GARBAGE_MAX),
}
_SIZES: Final = ("rocksdb.cur-size-all-mem-tables", "rocksdb.total-sst-files-size", "rocksdb.total-blob-file-size")


class StoreError(Exception):
    """The store cannot be used. The message says what to do.

    StoreError               reading or writing failed
     +- UnknownStoreFormat   written by a newer version, or not by kvstore
     +- StoreInUse           another process has it open
     +- StoreCorrupt         RocksDB refuses it, or a row is invalid
    """


class UnknownStoreFormat(StoreError):
    pass


class StoreInUse(StoreError):
    pass


class StoreCorrupt(StoreError):
    pass


def corrupt_store(path: Path | str, what: object) -> StoreCorrupt:
    return StoreCorrupt(
        f"the store in {path} is corrupt ({what}). Start this member with --repair-from-peers: it copies the state of "
        "another member and keeps its log. If it is the only member, move its data directory away, keep it, and "
        "restore a backup (docs/operations/disaster-recovery.md)"
    )


def _unreadable(path: Path, what: object) -> StoreError:
    """Classify a read error. After an I/O error the store may be intact, so do not advise discarding it."""
    text = str(what)
    if not text.startswith("IO error") or "No such file" in text:  # a missing file counts as corruption
        return corrupt_store(path, text)
    return StoreError(
        f"cannot read the store in {path} ({text}): check the disk, its mount and its permissions, "
        "then start this member again"
    )


def _table_options() -> BlockBasedOptions:
    table = BlockBasedOptions()
    # The Bloom filter covers whole keys, so most gets of missing keys read no block. A false positive does read a
    # block, and may stall the event loop on the disk. With 10 bits per key, each file would have 1 % false positives.
    table.set_bloom_filter(20, False)
    return table


def _options(cache_bytes: int) -> Options:
    table = _table_options()
    table.set_block_cache(Cache(cache_bytes))
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.set_block_based_table_factory(table)
    options.set_write_buffer_size(BUFFER_BYTES)
    options.set_max_write_buffer_number(_BUFFERS_MAX)
    options.set_max_background_jobs(2)
    # Size the memtable's Bloom filter to fit in a CPU cache. This gives 20 bits per 256-byte row.
    options.set_memtable_prefix_bloom_ratio(0.01)
    options.set_memtable_whole_key_filtering(True)  # a get of a key that does not exist does not search the memtables
    # Compactions compete with the event loop for CPU. With zstd and RocksDB's default file settings, they take a third
    # of a put's CPU time. With lz4 and twice as many files of twice the size, they take a tenth. The first two levels
    # are soon rewritten, so they are not compressed. That cuts a put's cost on each member from 2.1 us to 1.3 us.
    options.set_compression_per_level([DBCompressionType.none()] * 2 + [DBCompressionType.lz4()] * 5)
    options.set_level_zero_file_num_compaction_trigger(_FILES_MERGED)
    # Large values are in blob files, which compactions do not rewrite. They belong to events, which are pruned oldest
    # first. So garbage is in the oldest files, and only these are cleaned (`Engine._clean_blobs`).
    options.set_enable_blob_files(True)
    options.set_min_blob_size(schema.LARGE_BYTES)
    # With lz4, 15 kB JSON objects shrink to a quarter, and are written and read faster than uncompressed ones. zstd
    # would save another 40 %, but more than doubles the flush time, even for incompressible values.
    options.set_blob_compression_type(DBCompressionType.lz4())
    options.set_blob_gc_age_cutoff(_BLOBS_CHECKED)
    options.set_blob_gc_force_threshold(_GARBAGE_MAX)
    # These triggers are high, because RocksDB holds the GIL while it delays a write. `settle` delays writers instead.
    options.set_level_zero_slowdown_writes_trigger(40)
    options.set_level_zero_stop_writes_trigger(80)
    # Limit the write rate: an unthrottled flush would fill the disk's queue and delay the Raft log's fsyncs
    # (disk_threads.py).
    options.set_auto_tuned_ratelimiter(_WRITE_RATE_MAX, 5000, 10)
    compact_dense_files(options)
    options.set_avoid_unnecessary_blocking_io(True)  # or the event loop deletes the files that its iterator used last
    options.set_max_log_file_size(_LOG_BYTES_MAX)
    options.set_keep_log_file_num(4)
    options.set_max_open_files(store_files_max())
    options.set_max_file_opening_threads(1)  # opening reads at most 16 files, which is faster than starting 16 threads
    return options


def _past_cache(db: Rdict) -> Rdict:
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
            options = _options(cache_bytes)
            access = AccessType.read_only() if read_only else AccessType.read_write()
            self._db = Rdict(str(path), options, {"default": options}, access)
        except Exception as error:  # rocksdict raises plain Exceptions
            text = str(error)
            if "lock hold by current process" in text or "Resource temporarily unavailable" in text:
                raise StoreInUse(f"the store in {path} is in use by another process: stop it first") from error
            raise _unreadable(path, text) from error
        if not read_only:
            remove_table_file(path)
        self._db_get = self._db.get
        self._threads = DiskThreads(path)
        self._push_at = 0.0
        self._reads = 0
        self._past_cache = _past_cache(self._db)
        self.cold = ColdReads(self._db)
        self.tombstones = Tombstones(self._db)
        self._close = partial(_close, self.cold, self.tombstones, self._past_cache, self._db)
        self._property = self._db.property_int_value
        self._cleans_blobs = False
        self._must_clean_blobs = False  # forces blob garbage collection, during a defragmentation or an erasure
        self._setting_blobs = asyncio.Lock()
        self._holds = False  # whether new compactions are postponed (`hold_compactions`)
        self._hold_until = 0.0  # the event loop's time at which compactions resume

    def get(self, row: bytes) -> bytes | None:
        began = _now()
        try:
            value: bytes | None = self._db_get(row)
        except Exception as error:
            raise self.unreadable(error, row) from error
        if (seconds := _now() - began) > SLOW_READ_SECONDS:
            self.cold.note_slow_read(seconds)
        return value

    def get_latest(self, key: bytes) -> bytes | None:
        """The encoded KeyValue of a live key."""
        kv = self.get(b"l" + key)
        return large_kv(self, kv) if kv is not None and kv[0] == LARGE else kv

    def latest_rows(self, keys: list[bytes]) -> list[bytes | None]:
        """Read raw rows of `latest` in one batch. This takes 1/3 to 2/3 of the time of reading them one by one."""
        self._reads += 1
        get = cast("Callable[[list[bytes]], Rows]", (self._past_cache if self._reads % _CACHED_READS else self._db).get)
        began = _now()
        try:
            rows = self._threads.read(get, [b"l" + key for key in keys])
        except Exception as error:
            raise self.unreadable(error) from error
        if (seconds := _now() - began) > SLOW_READ_SECONDS:
            self.cold.note_slow_read(seconds)
        return rows

    def rows(self, rows: list[bytes]) -> list[bytes | None]:
        """Read rows in one batch, bypassing the cache. Use this for rows that are read once or are mostly missing."""
        try:
            return cast("Callable[[list[bytes]], Rows]", self._past_cache.get)(rows)
        except Exception as error:
            raise self.unreadable(error) from error

    def unreadable(self, what: object, row: bytes = b"") -> StoreError:
        """Return the error for unreadable or invalid data. `row` is the affected row, or the row just before it."""
        if isinstance(what, DbClosedError):  # a read that arrives while the member shuts down
            return StoreError(f"the store in {self.path} is closed")
        if "blob" in str(what).lower():  # RocksDB does not say which file it is
            with suppress(OSError, StructError):
                what = f"{what} in {corrupt_blob(self.path, row) or 'one of the blob files'}"
        error = _unreadable(self.path, what)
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
        if not self._holds and self.has_few_files():
            self.tombstones.remove_recent()

    def note_slow_scan(self, low: bytes, high: bytes, rows: int, lost_seconds: float) -> None:
        if low < high and not self.read_only and not self._holds and self.has_few_files():
            self.tombstones.note_slow_scan(low, high, rows, lost_seconds)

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
            if began >= self._push_at:
                self._push_at = began + _PUSH_SECONDS
                if self.has_few_files():
                    self.tombstones.flush_if_many()
                if self._property("rocksdb.num-running-flushes") or self._property("rocksdb.num-running-compactions"):
                    self._threads.write_back()
        except Exception as error:
            raise self._failed(error) from error

    @contextmanager
    def table_file(self) -> Iterator[TableFile]:
        """An empty file, for `ingest`."""
        try:
            yield TableFile(self.path, _table_options(), self._failed)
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
        return (self._property("rocksdb.num-immutable-mem-table") or 0) >= _BUFFERS_MAX - 1

    async def settle(self, budget: Budget) -> None:
        """Wait until RocksDB will not delay a write. Raises StoreError if a background error prevents that."""
        while self.crowded():
            if self._property("rocksdb.background-errors"):
                raise self._failed("RocksDB could not write a file")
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
        if self._holds:
            return
        self._holds = True
        await in_thread(lambda: self._set_holding(True))
        loop.call_at(self._hold_until, self._release, self._hold_until)

    def _release(self, now: float) -> None:
        """Resume compactions unless the hold was extended.

        `now` is the timer's due time, because the loop's clock may be slightly behind it when the timer fires.
        """
        loop = asyncio.get_running_loop()
        if now < self._hold_until:
            loop.call_at(self._hold_until, self._release, self._hold_until)
        else:
            loop.run_in_executor(None, self._set_holding, False).add_done_callback(self._released)

    def _released(self, done: "asyncio.Future[None]") -> None:
        """Retry if resuming compactions has failed, so that files do not pile up until RocksDB delays writes."""
        if done.exception() is None:
            self._holds = False
        else:
            self._hold_until += _HOLD_SECONDS
            self._release(asyncio.get_running_loop().time())

    def _set_holding(self, hold: bool) -> None:
        self._set({"disable_auto_compactions": "true" if hold else "false"})

    @asynccontextmanager
    async def merging(self) -> AsyncIterator[None]:
        """While this context is open, RocksDB merges files eagerly, which removes deleted rows. Writes go on."""
        self._must_clean_blobs = True
        try:
            await self._clean_blobs()
            await in_thread(lambda: self._set(_MERGE_EAGERLY))
            # RocksDB looks for compaction work only when a new file appears, so write and flush one row.
            batch = self.batch()
            batch.put(schema.META_FORMAT, self.get(schema.META_FORMAT) or schema.pack_u64(schema.FORMAT_INITIAL))
            self.write(batch)
            await self.flush()
            yield
        finally:
            self._must_clean_blobs = False
            await in_thread(lambda: self._set({name: _MERGE_NORMALLY[name] for name in _MERGE_EAGERLY}))

    async def merge_all(self, *, blobs: bool) -> None:
        """Make RocksDB move every file older than a second to the last level, until `merge_normally` is called.

        With `blobs`, RocksDB also rewrites blob files until none has garbage. It looks for such work only when its
        files or options change, so call this again whenever it is idle.
        """
        if blobs:
            self._must_clean_blobs = True
            await self._clean_blobs()
        await in_thread(lambda: self._set(_MERGE_ALL | (_CLEAN_ALL if blobs else {})))

    async def merge_normally(self) -> None:
        self._must_clean_blobs = False
        await in_thread(lambda: self._set(_MERGE_NORMALLY))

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
            raise self._failed(error) from error

    async def _clean_blobs(self) -> None:
        """Turn blob garbage collection on or off, as needed.

        While it is on, each compaction copies a quarter of all large values, whether or not their files have garbage. A
        file that holds only garbage is deleted even while it is off.
        """
        async with self._setting_blobs:
            garbage = self._property("rocksdb.live-blob-file-garbage-size") or 0
            total = self._property("rocksdb.live-blob-file-size") or 0
            wanted = self._must_clean_blobs or garbage > total * _GARBAGE_KEPT
            if wanted != self._cleans_blobs:
                await in_thread(lambda: self._set({"enable_blob_garbage_collection": "true" if wanted else "false"}))
                self._cleans_blobs = wanted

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

    def _failed(self, what: object) -> StoreError:
        return StoreError(f"cannot write to the store in {self.path} ({what}): free or replace the disk, then restart")

    def estimated_rows(self) -> int:
        """Roughly how many rows there are. It differs between members."""
        return self._property("rocksdb.estimate-num-keys") or 0

    def size_bytes(self) -> int:
        """The size of all files and memtables."""
        return sum([self._property(name) or 0 for name in _SIZES])

    def close(self) -> None:
        self._threads.close()
        self._close()

    def on_unused(self, call: Callable[[Callable[[], None]], None]) -> None:
        """Run `call(close)`, in any thread, once this engine is no longer referenced, even by a view or a scan.

        `close` blocks, so `call` decides where to run it. Without this hook, Python would close the database as soon as
        the last reference is gone, while holding the GIL.
        """
        weakref.finalize(self, call, self._close).atexit = False


def open_read_only(path: Path) -> Engine:
    """Open a database without creating, locking or writing anything. Raises StoreError."""
    return Engine(path, read_only=True)
