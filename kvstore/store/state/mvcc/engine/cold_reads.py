"""Keeps the event loop from waiting for the disk.

The event loop reads the store directly, because a cached read takes a few microseconds and a round trip to a thread
takes a hundred. If the loop has been waiting too long for the disk, callers first *warm* their rows in threads, so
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
from typing import Any, Final, NamedTuple, final

from rocksdict import Rdict

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.scans import LARGE

# Maximum number of rows queued for the threads. Beyond this, the event loop does the reads, which throttles clients.
WAITING_MAX: Final = 4096
# Maximum bytes of large values warmed at once for apply. A txn may refer to gigabytes that it never reads.
APPLY_BYTES_MAX: Final = 64 << 20
SLOW_READ_SECONDS: Final = 0.0001
_THREADS: Final = 8
_JOB_ROWS_MAX: Final = 32
_THIS_THREAD: Final = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)  # only Linux counts by thread
_ACTIVE_SECONDS: Final = 2.0

_WAITED_SECONDS_MIN: Final = 0.02
# Disk waits shorter than _FAST_DISK_SECONDS count with a weight of _FAST_DISK_WEIGHT. They do not delay other calls,
# and they cost less than warming unless they are very frequent.
_FAST_DISK_SECONDS: Final = 0.001
_FAST_DISK_WEIGHT: Final = 0.1

_EXCESS_BLOCKS_MIN: Final = 128  # blocks have 512 bytes, so this is about ten rows
_TOLERATED_BLOCKS_PER_ROW: Final = 2  # one page per four rows, which the event loop may as well read itself


@final
class WarmingSwitch:
    """Decides when *warming*, which reads rows into the caches in threads, is worth its cost.

    Warming slows all reads down, so it is normally off. Two totals are kept for each second:

        the time that the event loop waits for the disk   turns warming on
        the disk blocks that the warming threads read     keep it on, since the event loop then no longer waits

    Warming turns off once neither total has reached its threshold for _ACTIVE_SECONDS.

    Several threads use this without a lock. A lost update only changes when warming starts or stops.
    """

    def __init__(self) -> None:
        self.active_until = 0.0
        # The totals of the second that ends at `_window_end`.
        self._window_end = 0.0
        self._waited_seconds = 0.0
        self._excess_blocks = 0

    def note_disk_wait(self, seconds: float, now: float) -> None:
        weight = _FAST_DISK_WEIGHT if seconds < _FAST_DISK_SECONDS else 1
        self._add(now, waited_seconds=seconds * weight)

    def note_warmed(self, rows: int, blocks_read: int, now: float) -> None:
        """Count a thread's work. Rows that were cached have a negative excess, which offsets other reads."""
        self._add(now, excess_blocks=blocks_read - _TOLERATED_BLOCKS_PER_ROW * rows)

    def _add(self, now: float, *, waited_seconds: float = 0.0, excess_blocks: int = 0) -> None:
        if now >= self._window_end:
            self._waited_seconds = 0.0
            self._excess_blocks = 0
            self._window_end = now + 1
        self._waited_seconds += waited_seconds
        self._excess_blocks += excess_blocks
        if self._waited_seconds >= _WAITED_SECONDS_MIN or self._excess_blocks >= _EXCESS_BLOCKS_MIN:
            self.active_until = now + _ACTIVE_SECONDS


class _DiskUsage(NamedTuple):
    blocks_read: int
    major_faults: int

    def blocks_since(self, earlier: _DiskUsage) -> int:
        if self.major_faults != earlier.major_faults:
            return 0  # the blocks may have held program code instead of rows
        return max(self.blocks_read - earlier.blocks_read, 0)


def _usage_of_this_thread() -> _DiskUsage:
    usage = resource.getrusage(_THIS_THREAD)
    return _DiskUsage(usage.ru_inblock, usage.ru_majflt)


@final
class _Allowance:
    """The remaining byte budget of one warming for large values. Threads share it unlocked; races are harmless."""

    def __init__(self, bytes_max: float) -> None:
        self.bytes_left = bytes_max


@final
class ColdReads:
    """Warms rows in threads. Callers should do so only while `is_active` returns True."""

    def __init__(self, db: Rdict) -> None:
        self._db: Any = db  # the type stub does not distinguish the results of its overloads
        # Apply has its own thread pool, because every write and every linearizable read waits for apply.
        self._for_apply = ThreadPoolExecutor(_THREADS, "cold-apply")
        self._for_readers = ThreadPoolExecutor(_THREADS, "cold-read")
        self._waiting = 0  # how many rows are queued for the readers' threads
        self._loop_usage = _usage_of_this_thread()  # as of the event loop's last slow read
        self._switch = WarmingSwitch()
        self._is_closed = False

    def is_active(self) -> bool:
        """Whether rows have recently come from the disk."""
        return monotonic() < self._switch.active_until and not self._is_closed

    def note_slow_read(self, seconds: float) -> None:
        """Record a read that blocked the event loop for over SLOW_READ_SECONDS. Only disk reads count."""
        before = self._loop_usage
        self._loop_usage = _usage_of_this_thread()
        if self._loop_usage.blocks_since(before):
            self._switch.note_disk_wait(seconds, monotonic())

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

        before = _usage_of_this_thread()
        with suppress(Exception):  # the caller's own read reports the error
            event_rows = [row for row in rows if _is_event_row(row)]
            event_rows += self._read_latest([row for row in rows if not _is_event_row(row)])
            self._read_events(event_rows, allowance)
        blocks_read = _usage_of_this_thread().blocks_since(before)
        self._switch.note_warmed(len(rows), blocks_read, monotonic())

    def _read_latest(self, rows: list[bytes]) -> list[bytes]:
        """Read rows of `latest`, and return the event rows that they point to."""
        values = self._db.get(rows) if rows else []
        return [value for row, value in zip(rows, values, strict=True) if _points_to_event(row, value)]

    def _read_events(self, rows: list[bytes], allowance: _Allowance) -> None:
        for row in rows:  # one at a time, since each may have megabytes
            if allowance.bytes_left > 0:
                size = len(self._db.get([row])[0] or b"")
                allowance.bytes_left -= size

    def close(self) -> None:
        """Wait for the running reads. Call this before the database is closed."""
        self._is_closed = True
        self._for_apply.shutdown()
        self._for_readers.shutdown()


def _is_event_row(row: bytes) -> bool:
    return row.startswith(schema.EVENT)


def _points_to_event(row: bytes, value: bytes | None) -> bool:
    """Whether this is a row of `latest` whose large value is stored in an event."""
    return value is not None and row.startswith(schema.LATEST) and value[0] == LARGE
