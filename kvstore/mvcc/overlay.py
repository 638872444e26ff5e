"""Scans within a write group: the live keys of the database, merged with the group's uncommitted changes.

A stored row is the byte "l" and a key, and holds that key's current KeyValue. The row is *dead* if the group has
overwritten or deleted the key, or if its lease was revoked. An interval is *empty* if it has only dead rows or none.

One log entry can scan the same range thousands of times, so a scan must cost in proportion to the keys that it returns.
For example, the database has the keys a to z, and the group has deleted b to y. The first scan reads 26 rows, and
remembers the gap between a and z as empty. Later scans read only two rows.

RocksDB's own tombstones are invisible to a scan, and only make it slow. So after a slow step, all gaps between its rows
are remembered. That changes no result.

A set of intervals is a sorted list of their bounds: [b, d, m, p] stands for [b, d) and [m, p). So a row lies within an
interval if it would be inserted at an odd position.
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
    """Add [low, high) to a set of intervals, and join it with those that it touches."""
    if low >= high:
        return
    first = bisect_left(intervals, low)
    last = bisect_right(intervals, high)

    # At an odd position, the new bound lies within an existing interval. That interval's bound is kept instead.
    bounds = []
    if first % 2 == 0:
        bounds.append(low)
    if last % 2 == 0:
        bounds.append(high)
    intervals[first:last] = bounds


def covers(intervals: list[bytes], row: bytes) -> bool:
    return bisect_right(intervals, row) % 2 == 1


@final
class OverlayScan(LatestScan):
    """Scans the stored keys merged with a write group's changes. The group must not change during the scan.

    `overlay` maps each changed key to its KeyValue, or to None if deleted. `written` is the sorted list of its live
    keys. `empty_intervals` lists the intervals known to be empty, and the scan adds those that it finds.
    """

    def __init__(
        self,
        scan_stored: Callable[[bytes, bytes], LatestScan],
        overlay: dict[bytes, bytes | None],
        written: list[bytes],
        empty_intervals: list[bytes],
        low: bytes,
        high: bytes | None,
        clock: Clock,
    ) -> None:
        self._clock = clock
        self._open_stored_scan = scan_stored
        self._overlay = overlay
        self._written_keys = written
        # The positions in `written` of the keys that this scan has yet to return.
        self._next_written = bisect_left(written, low)
        self._written_end = len(written) if high is None else bisect_left(written, high)
        self._empty_intervals = empty_intervals
        self._next_row, self._end_row = schema.latest_rows(low, high)  # the stored rows that are not read yet
        # The current scan of stored rows. It ends at `_scan_end`, where the next interval without live rows begins.
        self._stored_scan: LatestScan | None = None
        self._scan_end = self._end_row
        self._gap_has_dead_rows = False  # whether rows after `_next_row` were read and skipped
        self._buffered_rows: list[tuple[bytes, bytes]] = []  # rows that were read but not yet returned

    @property
    def done(self) -> bool:
        has_stored_rows = self._next_row < self._end_row or bool(self._buffered_rows)
        has_written_keys = self._next_written < self._written_end
        return not has_stored_rows and not has_written_keys

    def _scan_to_next_empty_interval(self) -> LatestScan | None:
        """Return a scan of the stored rows up to the next empty interval, or None if no rows are left."""
        index = bisect_right(self._empty_intervals, self._next_row)
        if index % 2:  # `_next_row` is within an empty interval, so skip to its end
            self._next_row = self._empty_intervals[index]
            index += 1
        if self._next_row >= self._end_row:
            return None

        self._scan_end = self._end_row
        if index < len(self._empty_intervals):
            self._scan_end = min(self._empty_intervals[index], self._end_row)
        return self._open_stored_scan(self._next_row, self._scan_end)

    def _buffer_stored_rows(self, count: int) -> None:
        """Read the next stored rows into `_buffered_rows`, and note the intervals that later scans can skip."""
        if self._stored_scan is None:
            self._stored_scan = self._scan_to_next_empty_interval()
        if self._stored_scan is None:
            return

        began = self._clock()
        rows = self._stored_scan.rows(count)
        is_slow = self._clock() - began > _STEP_NS + _ROW_NS * len(rows)
        # Fewer rows than requested may mean that the scan skipped the stale rows of a revoked lease.
        may_have_skipped_stale_rows = len(rows) < count and not self._stored_scan.is_unfiltered
        remembers_all_gaps = may_have_skipped_stale_rows or is_slow

        for row, kv in rows:
            key = row[1:]
            if key in self._overlay:  # the group has overwritten or deleted this row
                self._gap_has_dead_rows = True
                continue
            if self._gap_has_dead_rows or remembers_all_gaps:
                add_interval(self._empty_intervals, self._next_row, row)
            self._buffered_rows.append((row, kv))
            self._next_row = row + b"\0"
            self._gap_has_dead_rows = False
        if may_have_skipped_stale_rows:  # the skipped rows may come after the last returned one
            self._gap_has_dead_rows = True

        if self._stored_scan.done:
            add_interval(self._empty_intervals, self._next_row, self._scan_end)
            self._next_row = self._scan_end
            self._stored_scan = None
            self._gap_has_dead_rows = False

    def rows(self, count: int) -> list[tuple[bytes, bytes]]:
        if not self._buffered_rows and self._next_row < self._end_row:
            self._buffer_stored_rows(count)

        # To keep the result sorted, merge in the group's keys only up to the last stored row read so far.
        merge_end_row = self._next_row
        if len(self._buffered_rows) > count:
            merge_end_row, _ = self._buffered_rows[count]
        rows = self._buffered_rows[:count]
        written_end = min(self._next_written + count, self._written_end)
        for key in self._written_keys[self._next_written : written_end]:
            kv = self._overlay[key]
            assert kv is not None
            row = schema.LATEST + key
            if row >= merge_end_row:
                break
            rows.append((row, kv))
        rows.sort()
        del rows[count:]

        # Advance both sources past the rows that are returned.
        if rows:
            stored_count = bisect_right(self._buffered_rows, rows[-1])
            del self._buffered_rows[:stored_count]
            self._next_written += len(rows) - stored_count
        return rows
