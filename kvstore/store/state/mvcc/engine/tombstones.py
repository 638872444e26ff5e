"""Has RocksDB remove its tombstones before they make scans slow. This affects only timing, never a result.

A deleted row leaves a tombstone until a compaction reaches it. One move of an iterator crosses any number of them with
the GIL held, so time slices do not help. They are removed for three reasons:

- There are so many that one scan could stall the member. A memtable is flushed at MEMTABLE_MAX of them, and RocksDB
  compacts each file in which they are dense.
- Scans keep crossing the same ones, as those of a busy lock do. Their range is compacted once the scans have lost
  enough time. Tombstones that nobody reads cost no extra work.
- The store is compacted, after which users of etcd expect deleted keys to cost nothing.
"""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from time import monotonic
from typing import Final, final

from rocksdict import BottommostLevelCompaction, CompactOptions, Options, Rdict, ReadOptions

from kvstore.store.state.mvcc import schema

# The number of tombstones at which a memtable is flushed. An iterator needs about 25 ms to skip that many.
MEMTABLE_MAX: Final = 80_000
# A scan loses time if it takes longer than its rows should. Whenever the lost time of all scans adds up to this many
# seconds, the range of the latest scan is checked for tombstones.
LOST_SECONDS_MAX: Final = 0.005
_WINDOW_ROWS: Final = 32_768  # a file is compacted if half of this many adjacent rows are tombstones
# The shortest run of adjacent tombstones that matters. Skipping a shorter run costs about as much as reading a row.
_RUN_MIN: Final = 16
_TOMBSTONE_SECONDS_MAX: Final = 3e-6  # ten times what it takes to cross a tombstone
_RECENT_MIN: Final = 2000  # fewer tombstones in the memtable are not worth a compaction
_REST: Final = 4  # the pause after a compaction, as a multiple of its duration


def compact_dense_files(options: Options) -> None:
    # The last argument, 0.0, disables a second trigger that is based on the fraction of tombstones in the whole file.
    options.add_compact_on_deletion_collector_factory(_WINDOW_ROWS, _WINDOW_ROWS // 2, 0.0)


@final
class Tombstones:
    """Runs one flush and one compaction at a time, in threads. If one fails, RocksDB refuses the next write."""

    def __init__(self, db: Rdict) -> None:
        self._db = db
        self._threads = ThreadPoolExecutor(2, "tombstones")
        self._jobs: dict[str, Future[None]] = {}
        self._lost_seconds = 0.0
        self._rest_until = 0.0
        self._is_closed = False

    def flush_if_many(self) -> None:
        if self._count_in_memtable() >= MEMTABLE_MAX and self._may_start("flush"):
            self._start("flush", self._db.flush)

    def remove_recent(self) -> None:
        """Compact the memtable and the files of level 0, if the memtable has enough tombstones.

        Every commit writes the row META_STATE, so compacting the range of that one row selects them all.
        """
        if self._count_in_memtable() >= _RECENT_MIN and self._may_compact():
            self._start("compaction", lambda: self._compact(schema.META_STATE, schema.after(schema.META_STATE)))

    def note_slow_scan(self, low: bytes, high: bytes, rows: int, lost_seconds: float) -> None:
        """Record that reading the `rows` rows of [low, high) took `lost_seconds` longer than it should.

        This starts a compaction of the range if tombstones are the cause.
        """
        self._lost_seconds += lost_seconds
        if self._lost_seconds < LOST_SECONDS_MAX:
            return
        self._lost_seconds = 0.0
        # A scan is also slow on a busy CPU, where a needless compaction hurts most. So compact only if there is a run
        # of adjacent tombstones that is long enough to explain the time lost per move of the iterator.
        run_length = max(_RUN_MIN, int(lost_seconds / (rows + 1) / _TOMBSTONE_SECONDS_MAX))
        if self._may_compact() and self.has_run(low, high, rows, run_length):
            self._start("compaction", lambda: self._compact(low, high))

    def has_run(self, low: bytes, high: bytes, rows: int, length: int = _RUN_MIN) -> bool:
        """Whether more than `length` adjacent tombstones lie among the first `rows` rows of [low, high).

        Tombstones cannot be read directly. So this uses an iterator that is set to fail if it has to skip more than
        `length` tombstones in one move.
        """
        options = ReadOptions()
        options.set_iterate_upper_bound(high)
        options.set_max_skippable_internal_keys(length)

        iterator = self._db.iter(options)
        iterator.seek(low)
        for _ in range(rows):
            if iterator.valid():
                iterator.next()

        try:
            iterator.status()
        except Exception as error:  # rocksdict raises plain Exceptions
            return str(error).startswith("Result incomplete")
        return False

    def _count_in_memtable(self) -> int:
        return self._db.property_int_value("rocksdb.num-deletes-active-mem-table") or 0

    def _is_running(self, name: str) -> bool:
        return name in self._jobs and not self._jobs[name].done()

    def _may_start(self, name: str) -> bool:
        return not self._is_closed and not self._is_running(name)

    def _may_compact(self) -> bool:
        return self._may_start("compaction") and monotonic() >= self._rest_until

    def _start(self, name: str, work: Callable[[], None]) -> None:
        self._jobs[name] = self._threads.submit(work)

    def _compact(self, low: bytes, high: bytes) -> None:
        began = monotonic()
        options = CompactOptions()
        options.set_exclusive_manual_compaction(False)
        # RocksDB may move a file to the last level without rewriting it, tombstones included.
        options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
        self._db.compact_range(low, high, options)
        self._rest_until = monotonic() + _REST * (monotonic() - began)

    def close(self) -> None:
        """Cancel a running compaction, and wait for the threads.

        Call this after the last flush, because RocksDB refuses to flush once its background work is cancelled.
        """
        self._is_closed = True
        if self._is_running("compaction"):
            self._db.cancel_all_background(False)  # False: do not wait
        self._threads.shutdown()
