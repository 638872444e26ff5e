"""Scans the live keys of the database, merged with an *overlay* of uncommitted puts and deletes.

A stored row is the byte "l" and a key, and holds that key's current KeyValue. The row is *dead* if the key is in the
overlay, or if its lease was revoked. An interval is *empty* if it has only dead rows or none.

One log entry can scan the same range thousands of times, so a scan must cost in proportion to the keys that it returns.
For example, the database has the keys a to z, and the overlay deletes b to y. The first scan reads 26 rows, and
remembers the gap between a and z as empty. Later scans read only two rows.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from typing import Final, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.intervals import Intervals, add_interval, covers, first_uncovered
from kvstore.store.state.mvcc.latest import LatestScan
from kvstore.store.state.mvcc.slices import Clock

__all__ = ["Overlay", "OverlayScan", "UnchangedRows", "add_interval", "covers"]

Overlay = dict[bytes, bytes | None]  # key -> its new KeyValue, or None if it was deleted
_Row = tuple[bytes, bytes]  # a row key and its KeyValue

_READ_NS: Final = 100_000  # a read is slow if it takes longer than this plus _ROW_NS for each row
_ROW_NS: Final = 10_000


@final
class UnchangedRows:
    """Reads the stored rows that are not dead. It skips `empty_intervals`, and adds those that it finds.

    The current *gap* runs from `next_row`, just after the last returned row, to the next row that is not dead.
    """

    def __init__(
        self,
        open_scan: Callable[[bytes, bytes], LatestScan],
        overlay: Overlay,
        empty_intervals: Intervals,
        low: bytes,
        high: bytes | None,
        clock: Clock,
    ) -> None:
        self._open_scan = open_scan
        self._overlay = overlay
        self._empty_intervals = empty_intervals
        self._clock = clock
        self.next_row, self._end_row = schema.latest_rows(low, high)  # the rows that are not returned yet
        self._scan: LatestScan | None = None
        self._scan_end = self._end_row  # where `_scan` meets the next empty interval
        self._gap_has_dead_rows = False  # whether rows after `next_row` were read and skipped

    @property
    def done(self) -> bool:
        return self.next_row >= self._end_row

    def read(self, limit: int) -> list[_Row]:
        """Return up to `limit` rows. An empty result does not mean `done`."""
        if self._scan is None:
            self.next_row, self._scan_end = first_uncovered(self._empty_intervals, self.next_row, self._end_row)
            if self.done:
                return []
            self._scan = self._open_scan(self.next_row, self._scan_end)

        rows = self._read_from(self._scan, limit)
        if self._scan.done:
            add_interval(self._empty_intervals, self.next_row, self._scan_end)
            self._begin_gap(self._scan_end)
            self._scan = None
        return rows

    def _read_from(self, scan: LatestScan, limit: int) -> list[_Row]:
        began = self._clock()
        rows = scan.rows(limit)
        # The scan does not say where it has skipped RocksDB's tombstones or the rows of revoked leases. If there is a
        # sign of either, every gap is worth remembering. A wrong guess affects only the speed, never the result.
        may_have_skipped_tombstones = self._clock() - began > _READ_NS + _ROW_NS * len(rows)
        filters_revoked = not scan.is_unfiltered
        may_have_skipped_revoked = filters_revoked and len(rows) < limit

        unchanged = self._consume(rows, remember_all_gaps=may_have_skipped_tombstones or may_have_skipped_revoked)
        if may_have_skipped_revoked:  # the skipped rows may come after the last returned one
            self._gap_has_dead_rows = True
        return unchanged

    def _consume(self, rows: list[_Row], remember_all_gaps: bool) -> list[_Row]:
        """Return the rows that the overlay does not change. Advance past them, and remember the gaps as empty."""
        unchanged: list[_Row] = []
        for row_key, kv in rows:
            key = row_key[1:]  # without the "l"
            if key in self._overlay:
                self._gap_has_dead_rows = True
                continue
            if self._gap_has_dead_rows or remember_all_gaps:
                add_interval(self._empty_intervals, self.next_row, row_key)
            unchanged.append((row_key, kv))
            self._begin_gap(row_key + b"\0")  # the smallest row key after this one
        return unchanged

    def _begin_gap(self, row_key: bytes) -> None:
        self.next_row = row_key
        self._gap_has_dead_rows = False


@final
class OverlayScan(LatestScan):
    """Merges the stored rows with `written_keys`, the overlay's live keys in order. Neither may change meanwhile."""

    def __init__(
        self, stored: UnchangedRows, overlay: Overlay, written_keys: list[bytes], low: bytes, high: bytes | None
    ) -> None:
        self._stored = stored
        self._buffered: list[_Row] = []  # stored rows that were read but not yet returned
        self._overlay = overlay
        self._written_keys = written_keys
        # The positions in `written_keys` of the keys that this scan has yet to return.
        self._next_written = bisect_left(written_keys, low)
        self._written_end = len(written_keys) if high is None else bisect_left(written_keys, high)

    @property
    def done(self) -> bool:
        return self._stored.done and not self._buffered and self._next_written >= self._written_end

    def rows(self, limit: int) -> list[_Row]:
        if not self._buffered and not self._stored.done:
            self._buffered = self._stored.read(limit)

        # Later written keys must wait, since stored rows that are not read yet may precede them.
        written = self._written_rows_before(self._stored.next_row, limit)
        rows = sorted(self._buffered[:limit] + written)[:limit]
        if rows:
            self._advance_past(rows)
        return rows

    def _written_rows_before(self, end_row: bytes, limit: int) -> list[_Row]:
        rows: list[_Row] = []
        end = min(self._next_written + limit, self._written_end)
        for key in self._written_keys[self._next_written : end]:
            row_key = schema.LATEST + key
            if row_key >= end_row:
                break
            kv = self._overlay[key]
            assert kv is not None
            rows.append((row_key, kv))
        return rows

    def _advance_past(self, rows: list[_Row]) -> None:
        """Consume the merged `rows` from both inputs."""
        stored_count = bisect_right(self._buffered, rows[-1])
        del self._buffered[:stored_count]
        self._next_written += len(rows) - stored_count
