"""Deletes pruned history in the background. This is the store's physical compaction.

The retention policy decides where the history begins, at most at the compact revision. This module deletes the rows.
Pruning a key to revision F keeps all that a query at or after F needs: every change since F, and the put that holds the
key's value at F. The history consists of three kinds of rows:

    events     e REVISION SUB        -> one change; SUB is its position within the revision
    versions   v KEY ~REVISION ~SUB  -> whether that change is a deletion; ~ inverts, so the newest change comes first
    records    r REVISION            -> the time and the authors (`origins`) of the log entry that ends at REVISION

Prefixes may have their own maximum ages, so F differs by key. A `Horizon` maps ranges of keys to revisions. There is
work to do while two horizons differ: `store.pruned` says how far rows may be deleted, and `Compactor._deleted` says how
far they have been.

The work runs in time slices. Its progress is stored in the same batch as the deletions, so a crash loses at
most one slice, or the reads of one sweep. Nothing that clients or other members can see depends on the progress. If a
snapshot replaces the store's engine, the run restarts from the progress that is stored in the snapshot.
"""

from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, final

from rocksdict import WriteBatch

from kvstore.common.failpoints import fail_async
from kvstore.common.topics import topic_prefix
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.mvcc.engine import Engine
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.job import Job, StateReplaced
from kvstore.mvcc.history.reindexing import rebuild_versions
from kvstore.mvcc.history.size import retained
from kvstore.mvcc.history.version_pruner import VersionPruner
from kvstore.mvcc.live import delete_marks
from kvstore.mvcc.scans import Scan
from kvstore.mvcc.store import MvccStore
from kvstore.pb.command_pb2 import EntryRecord, HistoryHorizon
from kvstore.pb.kv_pb2 import KeyValue

_EVENTS: Final = 128  # events that are read in one step
_VERSIONS: Final = 256  # rows of `versions` that are read in one step
_BATCH_BYTES: Final = 32 << 10
_HANDLED_MAX: Final = 50_000  # maximum number of keys remembered as already pruned (a few MB)
# Pruning sweeps all of `versions` if the store's row count divided by the number of revisions to prune is below this.
# Otherwise, it finds the keys from the events.
_SWEPT_ROWS_MAX: Final = 32
# The revision that a pass gives to the keys that it does not handle. Pruning to revision 0 deletes nothing.
_NOT_SELECTED: Final = 0


@dataclass(frozen=True, slots=True)
class _Pass:
    """The work for all keys whose rows are deleted up to the revision `start`, and must be deleted up to `target`."""

    start: int
    target: int
    selection: Horizon  # maps these keys to `target`, and all other keys to _NOT_SELECTED

    def includes(self, key: bytes) -> bool:
        return self.selection.at(key) != _NOT_SELECTED

    def key_ranges(self) -> list[tuple[bytes, bytes | None]]:
        return [(low, high) for low, high, revision in self.selection.ranges() if revision != _NOT_SELECTED]


@final
class Compactor:
    """Deletes a store's pruned history. Check `pending` at startup and after each commit, and then call `run`."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self.running = False
        self.removed = 0  # changes deleted since the process started
        self._deleted = Horizon()  # for each key, the revision up to which its rows have been deleted
        self.reload()
        store.on_swap.append(self.reload)

    def reload(self) -> None:
        """Read from the store how far the pruned history has been deleted."""
        row = self._store.get(schema.META_PRUNED)
        deleted_for_all_keys = 0 if row is None else schema.unpack_u64(row)
        deleted_by_key = HistoryHorizon.FromString(self._store.get(schema.META_HORIZON) or b"")
        self._deleted = Horizon.decode(deleted_by_key, least=deleted_for_all_keys)

    @property
    def done_revision(self) -> int:
        """The revision up to which all pruned history has been deleted."""
        return min(self._deleted.revisions)

    @property
    def pending(self) -> bool:
        return not self.running and self._has_work

    @property
    def _has_work(self) -> bool:
        store = self._store
        if store.versions_missing_until:
            return True
        if self._deleted == store.pruned:
            return False
        # Revoking a large lease leaves stale rows, which may point to pruned events. LeaseSweeper removes them first.
        has_stale_rows = any(store.ended.values())
        return not has_stale_rows

    async def run(self) -> None:
        """Delete all pruned history, including what is pruned meanwhile. Returns early if LeaseSweeper must run."""
        assert not self.running, "one run at a time"
        self.running = True
        try:
            while self._has_work:
                with suppress(StateReplaced):
                    if self._store.versions_missing_until:
                        await rebuild_versions(self._store, events_per_batch=_EVENTS)
                    else:
                        await self._run_passes()
        finally:
            self.running = False

    async def _run_passes(self) -> None:
        """Delete what is pruned now, beginning with the keys that are furthest behind."""
        store = self._store
        job = Job(store)

        # Records are stored by revision and not by key, so a pass skips the records that earlier passes have examined.
        records_examined_until = store.first_revision
        for work in _plan_passes(self._deleted, store.pruned):
            if store.feature_level >= schema.LEVEL_TRANSACTIONS:
                await self._delete_unneeded_records(job, max(work.start, records_examined_until), work.target)
                records_examined_until = max(records_examined_until, work.target)

            if _is_sweep_cheaper(job.engine, work):
                await self._sweep_all_keys(job, work)
            else:
                await self._prune_changed_keys(job, work)
            await self._finish_pass(job, work)

    async def _finish_pass(self, job: Job, work: _Pass) -> None:
        """Store that the pass is done, and delete the records and size marks that precede every key's history."""
        await fail_async("compactBeforeFinish")
        batch = job.engine.batch()
        deleted = self._deleted.raised(work.selection)  # each key gets the later of its two revisions
        oldest_retained = min(deleted.revisions)
        if oldest_retained > work.start:
            batch.delete_range(schema.record_row(0), schema.record_row(oldest_retained))
            delete_marks(batch, job.engine, oldest_retained)
        await self._write_with_progress(job, batch, deleted)

    async def _delete_unneeded_records(self, job: Job, first_revision: int, end_revision: int) -> None:
        """Delete the records (author and time) of the log entries in these revisions whose changes are all pruned.

        Without this, a busy prefix with a short retention would leave its records behind.
        """
        horizon = self._store.pruned
        next_revision = first_revision
        while next_revision < end_revision:
            rows = job.engine.scan(schema.record_row(next_revision), schema.record_row(end_revision)).rows(_EVENTS)
            if not rows:
                return
            needed_positions = await self._find_needed_records(job, horizon, rows)

            batch = job.engine.batch()
            for position, (row, record) in enumerate(rows):
                if position not in needed_positions and not _marks_snapshot_restore(record):
                    batch.delete(row)
            await self._write_with_progress(job, batch, self._deleted)

            last_row, _ = rows[-1]
            next_revision = _last_revision_of(last_row) + 1

    async def _find_needed_records(self, job: Job, horizon: Horizon, rows: list[tuple[bytes, bytes]]) -> set[int]:
        """Return the positions in `rows` of the records that must stay.

        A record stays if it covers a retained change. It also stays if it covers the revision at which some keys'
        history begins, since it holds the time of that beginning.
        """
        last_revisions = [_last_revision_of(row) for row, _ in rows]
        _, first_record = rows[0]
        origins = EntryRecord.FromString(first_record).origins
        first_revision = origins[0].revision if origins else last_revisions[0]
        end_revision = last_revisions[-1] + 1

        # If records end at the revisions 5 and 9, then revision 7 is covered by the record at position 1.
        position_of_record = partial(bisect_left, last_revisions)
        history_starts = [revision for revision in horizon.revisions if revision >= first_revision]
        positions = {position_of_record(revision) for revision in history_starts}
        async for revision, _ in retained(self._store, horizon, first_revision, end_revision, job.budget):
            positions.add(position_of_record(revision))
        return positions

    async def _sweep_all_keys(self, job: Job, work: _Pass) -> None:
        """Prune the keys of a pass by scanning all their rows of `versions`."""
        batch = job.engine.batch()
        for low, high in work.key_ranges():
            versions = job.engine.scan(*schema.version_rows(low, high))
            batch = await self._prune_versions(job, versions, work.target, batch)
        await self._write_with_progress(job, batch, self._deleted)

    async def _prune_changed_keys(self, job: Job, work: _Pass) -> None:
        """Prune only those keys of a pass that have an event between the revisions `work.start` and `work.target`."""
        store = self._store
        # The keys that this pass has already pruned. Further events of these keys are skipped.
        finished_keys: set[bytes] = set()
        scan = store.scan(schema.event_from(work.start), schema.event_from(work.target + 1))
        while rows := scan.rows(_EVENTS):
            batch = job.engine.batch()
            if len(finished_keys) > _HANDLED_MAX:
                finished_keys.clear()
            for _, event in rows:
                key = event_key(event)
                if key in finished_keys or not work.includes(key) or _creates_key(event):
                    continue
                # Bound the scan to this key's versions, or RocksDB might step over many deleted rows after them.
                end_row = schema.version_end(schema.version_prefix(key))
                versions = store.scan(schema.version_from(key, work.target), end_row)
                batch = await self._prune_versions(job, versions, work.target, batch)
                finished_keys.add(key)

            # The last revision may have more events, so it does not count as done yet.
            last_row, _ = rows[-1]
            last_revision, _ = schema.split_event(last_row)
            deleted = work.selection.capped(last_revision - 1)
            await self._write_with_progress(job, batch, self._deleted.raised(deleted))

    async def _prune_versions(self, job: Job, versions: Scan, target: int, batch: WriteBatch) -> WriteBatch:
        """Prune the keys in a scan of `versions`. Writes `batch` when it is full, and returns the unwritten batch."""
        pruner = VersionPruner(self._store, target)
        while rows := versions.rows(_VERSIONS):
            self.removed += pruner.prune(batch, rows)
            if batch.size_in_bytes() >= _BATCH_BYTES:
                await self._write_with_progress(job, batch, self._deleted)
                batch = job.engine.batch()
            await job.budget.pause_if_spent()
        self.removed += pruner.finish_key(batch)
        return batch

    async def _write_with_progress(self, job: Job, batch: WriteBatch, deleted: Horizon) -> None:
        """Write the batch, together with how far rows are deleted once it is written. Raises StateReplaced."""
        await fail_async("compactBeforeBatch")
        differs_by_key = len(deleted.keys) > 1
        if differs_by_key:
            batch.put(schema.META_HORIZON, deleted.encode().SerializeToString())
        await job.write(batch, schema.META_PRUNED, min(deleted.revisions))
        job.raise_if_replaced()  # the job may have paused after the write
        self._deleted = deleted
        await fail_async("compactAfterBatch")
        await job.budget.pause_if_spent()


def _is_sweep_cheaper(engine: Engine, work: _Pass) -> bool:
    """Whether to scan the versions of all keys, instead of visiting the keys that the events name.

    Only changed keys have rows to delete. But a sweep needs no seek for each key and reads no values, so it wins if
    there are many changes. It also wins for topics: each has a pass of its own, which would read the same events again.
    """
    has_only_topics = all(topic_prefix(low) for low, _ in work.key_ranges())
    has_many_changes = engine.estimated_rows() < (work.target - work.start) * _SWEPT_ROWS_MAX
    return has_only_topics or has_many_changes


def _last_revision_of(record_row: bytes) -> int:
    return schema.unpack_u64(record_row.removeprefix(schema.RECORD))


def _marks_snapshot_restore(record: bytes) -> bool:
    """Whether the record stands for the changes of a snapshot file, whose authors are unknown."""
    return not EntryRecord.FromString(record).origins


def _plan_passes(deleted: Horizon, pruned: Horizon) -> Iterator[_Pass]:
    """Split the work into passes, the lowest start first.

    For example, all rows are deleted up to revision 10. Now "logs/" is pruned to revision 40, and all other keys to
    revision 20. That gives one pass from 10 to 20 for the other keys, and one from 10 to 40 for "logs/".
    """
    key_ranges = deleted.zip_steps(pruned)
    intervals = {(start, target) for _, start, target in key_ranges if start < target}
    for start, target in sorted(intervals):
        selection = []
        for first_key, deleted_until, pruned_until in key_ranges:
            is_selected = deleted_until == start and pruned_until == target
            selection.append((first_key, target if is_selected else _NOT_SELECTED))
        yield _Pass(start, target, Horizon.of(selection))


def _creates_key(event: bytes) -> bool:
    """Whether the event created its key.

    Such an event gives no reason to visit the key. Any older changes end in a deletion, whose event names the key too.
    """
    return not is_delete(event) and KeyValue.FromString(event_kv(event)).version == 1
