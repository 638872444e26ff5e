"""Keeps the event loop from waiting for the disk.

The event loop reads the store directly, because a cached read takes a few microseconds and a round trip to a thread
takes a hundred. If the loop has been waiting too long for the disk, callers first prefetch their rows in threads, so
that their own reads hit the caches. The threads return nothing, so they affect only timing, never a result.

A read can also be slow because the CPU is busy. The kernel's per-thread count of disk reads tells the cases apart.

The rows of `latest` hold the current KeyValue of each key. For a large value, the row holds the row key of an event
instead, and such a row key begins with the byte LARGE.
"""

import asyncio
import math
import resource
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from time import monotonic
from typing import Any, Final, final

from rocksdict import Rdict

from kvstore.mvcc import schema
from kvstore.mvcc.scans import LARGE

# Maximum number of rows queued for the threads. Beyond this, the event loop does the reads, which throttles clients.
WAITING_MAX: Final = 4096
# Maximum bytes of large values prefetched at once for apply. A txn may refer to gigabytes that it never reads.
APPLY_BYTES_MAX: Final = 64 << 20
SLOW_READ_SECONDS: Final = 0.0001
# Prefetching slows all reads down, so it starts only once the event loop's disk waits add up to this much per second.
_WAITED_SECONDS_MIN: Final = 0.02
# Disk waits shorter than _FAST_DISK_SECONDS count with a weight of _FAST_DISK_WEIGHT. They do not delay other calls,
# and they cost less than prefetching unless they are very frequent.
_FAST_DISK_SECONDS: Final = 0.001
_FAST_DISK_WEIGHT: Final = 0.1
_BLOCKS_MIN: Final = 128  # prefetching stays on while it reads this many 512-byte blocks (ten rows) per second
# Disk reads up to this rate, which is one page per four rows, do not count towards _BLOCKS_MIN.
_TOLERATED_BLOCKS_PER_ROW: Final = 2
_ACTIVE_SECONDS: Final = 2.0  # how long prefetching stays on after a threshold was reached
_THREADS: Final = 8
_JOB_ROWS_MAX: Final = 32
_THIS_THREAD: Final = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)  # only Linux counts by thread


def _usage() -> tuple[int, int]:
    """Return the current thread's number of disk blocks read and of major page faults."""
    usage = resource.getrusage(_THIS_THREAD)
    return usage.ru_inblock, usage.ru_majflt


def _blocks_read_between(before: tuple[int, int], after: tuple[int, int]) -> int:
    """Return the number of disk blocks that were read between two calls of `_usage`.

    Return 0 if there was a major page fault, because the blocks may then have held program code instead of rows.
    """
    blocks_before, faults_before = before
    blocks_after, faults_after = after
    if faults_after != faults_before:
        return 0
    return max(blocks_after - blocks_before, 0)


@final
class _Allowance:
    """The remaining byte budget of one prefetch for large values. Threads share it unlocked; races are harmless."""

    def __init__(self, bytes_max: float) -> None:
        self.bytes_left = bytes_max


@final
class ColdReads:
    """Decides when prefetching is worth its cost, and prefetches rows in threads."""

    def __init__(self, db: Rdict) -> None:
        self._db: Any = db  # the type stub does not distinguish the results of its overloads
        # Apply has its own thread pool, because every write and every linearizable read waits for apply.
        self._for_apply = ThreadPoolExecutor(_THREADS, "cold-apply")
        self._for_readers = ThreadPoolExecutor(_THREADS, "cold-read")
        self._waiting = 0  # how many rows are queued for the readers' threads
        self._usage = _usage()  # the event loop thread's usage after its last slow read
        # Totals for the one-second window that ends at `_window_end`: how long the event loop waited for the disk, and
        # how many disk blocks the threads read.
        self._waited_seconds = 0.0
        self._blocks = 0
        self._window_end = 0.0
        self._active_until = 0.0
        self._is_closed = False

    def is_active(self) -> bool:
        """Whether rows have recently come from the disk."""
        return monotonic() < self._active_until and not self._is_closed

    def note_slow_read(self, seconds: float) -> None:
        """Record a read that blocked the event loop for over SLOW_READ_SECONDS. Only disk reads count."""
        before = self._usage
        self._usage = _usage()
        if _blocks_read_between(before, self._usage):
            weight = _FAST_DISK_WEIGHT if seconds < _FAST_DISK_SECONDS else 1
            self._add_to_window(waited=seconds * weight, blocks=0)

    def _add_to_window(self, waited: float, blocks: int) -> None:
        """Add to this second's totals, and turn prefetching on if a total reaches its threshold.

        Several threads call this without a lock. A lost update only changes when prefetching starts or stops.
        """
        now = monotonic()
        if now >= self._window_end:
            self._waited_seconds = 0.0
            self._blocks = 0
            self._window_end = now + 1
        self._waited_seconds += waited
        self._blocks += blocks
        if self._waited_seconds >= _WAITED_SECONDS_MIN or self._blocks >= _BLOCKS_MIN:
            self._active_until = now + _ACTIVE_SECONDS

    def is_in_memory(self, row: bytes) -> bool:
        """Whether RocksDB can read a row, and the large value that it may point to, without reading a file."""
        # This call never reads the disk, and returns the value only if it is in memory.
        may_exist, value = self._db.key_may_exist(row, fetch=True)
        if value is None:
            return not may_exist  # a row that certainly does not exist needs no read either
        if _points_to_event(row, value):
            return self.is_in_memory(value)
        return True

    async def warm_for_apply(self, keys: list[bytes]) -> None:
        """Bring the newest values of these keys into the caches."""
        rows = [schema.LATEST + key for key in dict.fromkeys(keys)]
        await self._warm(self._for_apply, [row for row in rows if not self.is_in_memory(row)], APPLY_BYTES_MAX)

    async def warm(self, rows: list[bytes]) -> None:
        """Bring rows and the large values that they point to into the caches. Does nothing if the queue is full."""
        if self._waiting < WAITING_MAX:
            self._waiting += len(rows)
            try:
                await self._warm(self._for_readers, rows, math.inf)
            finally:
                self._waiting -= len(rows)

    async def _warm(self, threads: ThreadPoolExecutor, rows: list[bytes], bytes_max: float) -> None:
        if not rows or self._is_closed:
            return
        loop = asyncio.get_running_loop()
        job_rows = min(len(rows) // _THREADS + 1, _JOB_ROWS_MAX)
        jobs = [rows[at : at + job_rows] for at in range(0, len(rows), job_rows)]
        allowance = _Allowance(bytes_max)
        await asyncio.gather(*[loop.run_in_executor(threads, self._read, job, allowance) for job in jobs])

    def _read(self, rows: list[bytes], allowance: _Allowance) -> None:
        """Read rows in a thread. They are read as lists, because only a `get` of a list releases the GIL."""
        if self._is_closed:
            return

        before = _usage()
        with suppress(Exception):  # the caller's own read reports the error
            event_rows = [row for row in rows if row[0] == LARGE]
            latest_rows = [row for row in rows if row[0] != LARGE]
            values = self._db.get(latest_rows) if latest_rows else []
            event_rows += [
                value for row, value in zip(latest_rows, values, strict=True) if _points_to_event(row, value)
            ]

            for event_row in event_rows:  # one at a time, since each may have megabytes
                if allowance.bytes_left > 0:
                    size = len(self._db.get([event_row])[0] or b"")
                    allowance.bytes_left -= size
        blocks = _blocks_read_between(before, _usage())
        self._add_to_window(waited=0.0, blocks=blocks - _TOLERATED_BLOCKS_PER_ROW * len(rows))

    def close(self) -> None:
        """Wait for the running reads. Call this before the database is closed."""
        self._is_closed = True
        self._for_apply.shutdown()
        self._for_readers.shutdown()


def _points_to_event(row: bytes, value: bytes | None) -> bool:
    """Whether this is a row of `latest` whose large value is stored in an event."""
    return value is not None and row.startswith(schema.LATEST) and value[0] == LARGE
