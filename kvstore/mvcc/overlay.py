"""Scans within a write group: the live keys of the database, merged with the group's uncommitted changes.

One entry can scan the same range thousands of times, so a scan must cost in proportion to the keys that it returns.
Scans therefore remember the intervals in which they found only deleted or overwritten rows, and later scans skip them.
RocksDB's own tombstones are invisible to a scan, and only make it slow. So after a slow step, the gaps between its rows
are remembered too. That changes no result.

A set of intervals is a sorted list of rows of `latest`: low, high, low, high, and so on.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from typing import Final, final

from kvstore.mvcc import schema
from kvstore.mvcc.latest import LatestScan
from kvstore.mvcc.slices import Clock

_STEP_NS: Final = 100_000  # a step is slow if it takes longer than this plus _ROW_NS for each row
_ROW_NS: Final = 10_000


def add_interval(intervals: list[bytes], low: bytes, high: bytes) -> None:
    if low < high:
        first, last = bisect_left(intervals, low), bisect_right(intervals, high)
        intervals[first:last] = ([] if first % 2 else [low]) + ([] if last % 2 else [high])


def covers(intervals: list[bytes], row: bytes) -> bool:
    return bisect_right(intervals, row) % 2 == 1


@final
class OverlayScan(LatestScan):
    """Scans the stored keys merged with a write group's changes. The group must not change during the scan.

    `overlay` maps each changed key to its KeyValue, or to None if deleted. `written` is the sorted list of its live
    keys. `obsolete` lists the intervals known to have no live stored rows, and the scan adds those that it finds.
    """

    def __init__(
        self,
        scan_stored: Callable[[bytes, bytes], LatestScan],
        overlay: dict[bytes, bytes | None],
        written: list[bytes],
        obsolete: list[bytes],
        low: bytes,
        high: bytes | None,
        clock: Clock,
    ) -> None:
        self._clock = clock
        self._scan_stored = scan_stored
        self._overlay = overlay
        self._written = written
        self._next_written = bisect_left(written, low)
        self._written_end = len(written) if high is None else bisect_left(written, high)
        self._obsolete = obsolete
        self._at, self._high = schema.latest_rows(low, high)  # the stored rows before `_at` have been read
        # The current scan of stored rows. It ends at `_scan_end`, where the next interval without live rows begins.
        self._scan: LatestScan | None = None
        self._scan_end = self._high
        self._has_skipped = False  # whether rows after `_at` were read and skipped
        self._ahead: list[tuple[bytes, bytes]] = []  # rows that were read but not yet returned

    @property
    def done(self) -> bool:
        return self._at >= self._high and not self._ahead and self._next_written >= self._written_end

    def _refill(self, count: int) -> None:
        if self._scan is None:
            index = bisect_right(self._obsolete, self._at)
            if index % 2:
                self._at = self._obsolete[index]
                index += 1
            if self._at >= self._high:
                return
            self._scan_end = min(self._obsolete[index], self._high) if index < len(self._obsolete) else self._high
            self._scan = self._scan_stored(self._at, self._scan_end)
        began = self._clock()
        rows = self._scan.rows(count)
        is_slow = self._clock() - began > _STEP_NS + _ROW_NS * len(rows)
        # Fewer rows than requested may mean that the scan skipped the stale rows of a revoked lease.
        is_short = len(rows) < count and not self._scan.is_unfiltered
        for row, kv in rows:
            if row[1:] in self._overlay:
                self._has_skipped = True
                continue
            if self._has_skipped or is_short or is_slow:
                add_interval(self._obsolete, self._at, row)
            self._ahead.append((row, kv))
            self._at, self._has_skipped = row + b"\0", False
        self._has_skipped = self._has_skipped or is_short
        if self._scan.done:
            add_interval(self._obsolete, self._at, self._scan_end)
            self._at, self._scan, self._has_skipped = self._scan_end, None, False

    def rows(self, count: int) -> list[tuple[bytes, bytes]]:
        if not self._ahead and self._at < self._high:
            self._refill(count)
        # To keep the result sorted, merge in the group's keys only up to the last stored row read so far.
        found = self._ahead[:count]
        limit = self._ahead[count][0] if len(self._ahead) > count else self._at
        for key in self._written[self._next_written : min(self._next_written + count, self._written_end)]:
            kv = self._overlay[key]
            assert kv is not None
            if schema.LATEST + key >= limit:
                break
            found.append((schema.LATEST + key, kv))
        found.sort()
        del found[count:]
        stored = bisect_right(self._ahead, found[-1]) if found else 0
        del self._ahead[:stored]
        self._next_written += len(found) - stored
        return found
