"""Deletes the records of log entries whose changes are all pruned.

A *record* holds the time and the authors (`origins`) of one log entry, and is stored under the entry's last revision.
So if records are stored under the revisions 5 and 9, the second one *covers* the revisions 6 to 9.

A busy prefix with a short retention leaves many useless records among those of other keys. A record stays only if

- it covers a retained change, or
- it covers the revision at which some keys' history begins, since it holds the time of that beginning, or
- it stands for a restore, or precedes such a record. The two tell a reader that the revisions between were skipped.
"""

from bisect import bisect_left
from typing import final

from kvstore.pb.command_pb2 import EntryRecord
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.history.deletion_progress import DeletionProgress
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.records.lookup import is_from_restore
from kvstore.store.state.mvcc.history.rewrite import Rewrite
from kvstore.store.state.mvcc.history.size import retained_change_sizes
from kvstore.store.state.mvcc.meta_rows import REVISION_FIRST_CHANGE
from kvstore.store.state.mvcc.store import MvccStore

_Rows = list[tuple[bytes, bytes]]  # (row key, encoded record), in the order of revisions


@final
class RecordPruner:
    def __init__(self, store: MvccStore, job: Rewrite, progress: DeletionProgress, records_per_step: int) -> None:
        self._store = store
        self._job = job
        self._progress = progress
        self._records_per_step = records_per_step
        self._examined_until = store.first_revision

    async def prune(self, first_revision: int, end_revision: int) -> None:
        """Delete the unneeded records of these revisions. Those that an earlier call has examined are skipped."""
        engine = self._job.engine
        horizon = self._store.pruned  # maps each key to the revision at which its history begins
        end_row = schema.record_row(end_revision)
        next_revision = max(first_revision, self._examined_until)
        while next_revision < end_revision:
            rows = engine.scan(schema.record_row(next_revision), end_row).rows(self._records_per_step)
            if not rows:
                break
            needed_rows = await self._needed_rows(rows, horizon) | self._rows_at_restores(rows)

            batch = engine.batch()
            for row, _ in rows:
                if row not in needed_rows:
                    batch.delete(row)
            await self._progress.write(self._job, batch)

            last_row, _ = rows[-1]
            next_revision = _last_revision_of(last_row) + 1
        self._examined_until = max(self._examined_until, end_revision)

    def _rows_at_restores(self, rows: _Rows) -> set[bytes]:
        """Return the row keys of the records of restores, and of the record before each."""
        last_row, _ = rows[-1]
        following = self._job.engine.scan(last_row + b"\0", schema.after(schema.RECORD)).rows(1)
        needed = set()
        previous_row = b""
        for row, record in rows + following:
            if is_from_restore(EntryRecord.FromString(record)):
                needed |= {previous_row, row}
            previous_row = row
        return needed

    async def _needed_rows(self, rows: _Rows, horizon: Horizon) -> set[bytes]:
        """Return the row keys of the records that cover a retained change, or the beginning of a history."""
        last_revisions = [_last_revision_of(row) for row, _ in rows]
        first = _first_covered_revision(rows)
        end = last_revisions[-1] + 1

        def row_covering(revision: int) -> bytes:
            row, _ = rows[bisect_left(last_revisions, revision)]
            return row

        history_starts = {max(revision, REVISION_FIRST_CHANGE) for revision in horizon.revisions}
        needed = {row_covering(history_start) for history_start in history_starts if first <= history_start < end}
        async for revision, _ in retained_change_sizes(self._store, horizon, first, end, self._job.budget):
            needed.add(row_covering(revision))
        return needed


def _first_covered_revision(rows: _Rows) -> int:
    row, record = rows[0]
    origins = EntryRecord.FromString(record).origins
    if not origins:  # the record of a snapshot file stays anyway, so its earlier revisions need not be read
        return _last_revision_of(row)
    return origins[0].revision


def _last_revision_of(record_row: bytes) -> int:
    return schema.unpack_u64(record_row.removeprefix(schema.RECORD))
