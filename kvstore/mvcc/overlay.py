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
    """Add [low, high) to a set of intervals, and join it with those that it touches."""
    if low >= high:
        return
    first = bisect_left(intervals, low)
    last = bisect_right(intervals, high)

    # An odd position lies within an existing interval, whose own bound then stays.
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
        has_stored_rows = self._at < self._high or bool(self._ahead)
        has_written_keys = self._next_written < self._written_end
        return not has_stored_rows and not has_written_keys

    def _open_scan(self) -> LatestScan | None:
        """Return a scan of the stored rows up to the next obsolete interval, or None if no rows are left."""
        index = bisect_right(self._obsolete, self._at)
        if index % 2:  # `_at` is within an obsolete interval, so skip to its end
            self._at = self._obsolete[index]
            index += 1
        if self._at >= self._high:
            return None

        self._scan_end = self._high
        if index < len(self._obsolete):
            self._scan_end = min(self._obsolete[index], self._high)
        return self._scan_stored(self._at, self._scan_end)

    def _refill(self, count: int) -> None:
        """Read the next stored rows into `_ahead`, and note the intervals that later scans can skip."""
        if self._scan is None:
            self._scan = self._open_scan()
        if self._scan is None:
            return

        began = self._clock()
        rows = self._scan.rows(count)
        is_slow = self._clock() - began > _STEP_NS + _ROW_NS * len(rows)
        # Fewer rows than requested may mean that the scan skipped the stale rows of a revoked lease.
        is_short = len(rows) < count and not self._scan.is_unfiltered
        notes_all_gaps = is_short or is_slow

        for row, kv in rows:
            if row[1:] in self._overlay:
                self._has_skipped = True
                continue
            if self._has_skipped or notes_all_gaps:
                add_interval(self._obsolete, self._at, row)
            self._ahead.append((row, kv))
            self._at = row + b"\0"
            self._has_skipped = False
        if is_short:
            self._has_skipped = True

        if self._scan.done:
            add_interval(self._obsolete, self._at, self._scan_end)
            self._at = self._scan_end
            self._scan = None
            self._has_skipped = False

    def rows(self, count: int) -> list[tuple[bytes, bytes]]:
        if not self._ahead and self._at < self._high:
            self._refill(count)

        # To keep the result sorted, merge in the group's keys only up to the last stored row read so far.
        limit = self._at
        if len(self._ahead) > count:
            limit, _ = self._ahead[count]
        rows = self._ahead[:count]
        written_end = min(self._next_written + count, self._written_end)
        for key in self._written[self._next_written : written_end]:
            kv = self._overlay[key]
            assert kv is not None
            row = schema.LATEST + key
            if row >= limit:
                break
            rows.append((row, kv))
        rows.sort()
        del rows[count:]

        # Advance both sources past the rows that are returned.
        if rows:
            stored_count = bisect_right(self._ahead, rows[-1])
            del self._ahead[:stored_count]
            self._next_written += len(rows) - stored_count
        return rows
