"""Deletes pruned history in the background. This is the store's physical compaction.

A client's Compact and the retention policy only decide where the history begins. This module then deletes the rows.
Pruning a key to revision F keeps all that a query at or after F needs: every change since F, and the put that holds the
key's value at F. The history consists of three kinds of rows:

    events     e REVISION SUB        -> one change; SUB is its position within the revision
    versions   v KEY ~REVISION ~SUB  -> whether that change is a deletion; ~ inverts, so the newest change comes first
    records    r REVISION            -> the time and the authors (`origins`) of the log entry that ends at REVISION

Prefixes may have their own maximum ages, so F differs by key. A `Horizon` maps ranges of keys to revisions. There is
work to do while two horizons differ: `store.pruned` says how far rows may be deleted, and `Compactor._deleted` says how
far they have been.

The work runs in time slices (`Budget`). Its progress is stored in the same batch as the deletions, so a crash loses at
most one slice, or the reads of one sweep. Nothing that clients or other members can see depends on the progress. If a
snapshot replaces the store's engine, the run restarts from the progress that is stored in the snapshot.
"""

from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Final, final

from rocksdict import WriteBatch

from kvstore.common.failpoints import fail_async
from kvstore.common.topics import topic_prefix
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.mvcc.engine import Engine
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.size import retained
from kvstore.mvcc.live import MARK_BYTES, delete_marks, put_mark
from kvstore.mvcc.scans import Scan
from kvstore.mvcc.slices import Budget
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
_NOT_SELECTED: Final = 0  # as a key's revision in a horizon, it prunes nothing
_REBUILD_FINISHED: Final = 0  # the value of the row META_COMPACTED once `versions` is complete

# The parts of a row of `versions`.
_KEY: Final = slice(None, -schema.POSITION_BYTES)
_INVERTED_REVISION: Final = slice(-schema.POSITION_BYTES, -schema.SUB_BYTES)


class _Swapped(Exception):
    """A snapshot has replaced the state, so the run is deleting rows from a database that is no longer in use."""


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
                with suppress(_Swapped):
                    if self._store.versions_missing_until:
                        await self._rebuild_versions()
                    else:
                        await self._advance()
        finally:
            self.running = False

    async def _rebuild_versions(self) -> None:
        """Rebuild the rows of `versions` that an earlier release has deleted, from the events, newest first.

        Those releases kept all events, but deleted the versions up to the revision in the row META_COMPACTED. The
        rebuild lowers that revision as it goes. So if such a release opens the store in between, it deletes the rebuilt
        rows again.

        The size marks are rebuilt too. There is one for every MARK_BYTES, and it records how many bytes had been
        written by its revision.
        """
        store = self._store
        engine = store.engine
        budget = store.background_budget()
        end_row = schema.event_from(store.versions_missing_until + 1)
        written_bytes = store.live.base_written

        while rows := store.scan_back(schema.event_from(0), end_row).rows(_EVENTS):
            batch = engine.batch()
            for row, event in rows:
                revision, sub = schema.split_event(row)
                version_row = schema.version_key(event_key(event), revision, sub)
                batch.put(version_row, schema.TOMBSTONE if is_delete(event) else schema.PUT)
                written_with_change = written_bytes
                written_bytes -= len(row) + len(event) + len(version_row)
                if written_with_change // MARK_BYTES != written_bytes // MARK_BYTES:
                    put_mark(batch, revision - 1, keys=0, written=written_bytes)
            end_row, _ = rows[-1]
            revision, _ = schema.split_event(end_row)
            await self._write(engine, batch, schema.META_COMPACTED, revision, budget)

        batch = engine.batch()
        put_mark(batch, revision=0, keys=0, written=written_bytes)
        await self._write(engine, batch, schema.META_COMPACTED, _REBUILD_FINISHED, budget)
        store.load_history()

    async def _advance(self) -> None:
        """Delete what is pruned now, beginning with the keys that are furthest behind."""
        store = self._store
        engine = store.engine
        budget = store.background_budget()

        # A record belongs to all keys, so the passes need not examine the same revisions' records again.
        records_examined_until = store.first_revision
        for start, target, selection in _plan_passes(self._deleted, store.pruned):
            if store.feature_level >= schema.LEVEL_TRANSACTIONS:
                await self._remove_records(engine, max(start, records_examined_until), target, budget)
                records_examined_until = max(records_examined_until, target)
            await self._prune_to(engine, selection, start, target, budget)

    async def _prune_to(self, engine: Engine, selection: Horizon, start: int, target: int, budget: Budget) -> None:
        """Run one pass (see `_plan_passes`), and then delete the records and size marks that no key needs any more.

        Only keys that changed between `start` and `target` have rows to delete, and the events name these keys. But if
        there are many changes, a sweep of `versions` is cheaper: it needs no seek for each key, and reads no values.
        """
        # For topics, scan `versions` and not the events. Each topic is pruned over its own interval of revisions, so
        # the same events would be read again for each topic.
        only_topics = all(topic_prefix(key) for key in selection.keys if selection.at(key) != _NOT_SELECTED)
        has_many_changes = engine.estimated_rows() < (target - start) * _SWEPT_ROWS_MAX
        if only_topics or has_many_changes:
            await self._sweep(engine, selection, target, budget)
        else:
            await self._follow_events(engine, selection, start, target, budget)

        await fail_async("compactBeforeFinish")
        batch = engine.batch()
        deleted = self._deleted.raised(selection)  # each key gets the later of its two revisions
        oldest_retained = min(deleted.revisions)
        if oldest_retained > start:
            batch.delete_range(schema.record_row(0), schema.record_row(oldest_retained))
            delete_marks(batch, engine, oldest_retained)
        await self._save_progress(engine, batch, deleted, budget)

    async def _remove_records(self, engine: Engine, first: int, end: int, budget: Budget) -> None:
        """Delete the records (author and time) of the entries in [first, end) whose changes are all pruned.

        Without this, a busy prefix with a short retention would leave its records behind.
        """
        store = self._store
        horizon = store.pruned
        next_revision = first
        while next_revision < end:
            rows = engine.scan(schema.record_row(next_revision), schema.record_row(end)).rows(_EVENTS)
            if not rows:
                return

            # These records cover the revisions [chunk_start, chunk_end).
            last_revisions = [schema.unpack_u64(row.removeprefix(schema.RECORD)) for row, _ in rows]
            _, first_record = rows[0]
            origins = EntryRecord.FromString(first_record).origins
            chunk_start = origins[0].revision if origins else last_revisions[0]
            chunk_end = last_revisions[-1] + 1

            # A record is needed if it holds the time at which a key range's history begins, or has a retained change.
            position_of_record = partial(bisect_left, last_revisions)
            history_starts = [revision for revision in horizon.revisions if revision >= chunk_start]
            needed_positions = {position_of_record(revision) for revision in history_starts}
            async for revision, _ in retained(store, horizon, chunk_start, chunk_end, budget):
                needed_positions.add(position_of_record(revision))

            batch = engine.batch()
            for position, (row, record) in enumerate(rows):
                # A record without origins marks a restore from a snapshot file, and is kept.
                if position not in needed_positions and EntryRecord.FromString(record).origins:
                    batch.delete(row)
            await self._save_progress(engine, batch, self._deleted, budget)
            next_revision = chunk_end

    async def _sweep(self, engine: Engine, selection: Horizon, target: int, budget: Budget) -> None:
        """Prune the keys of `selection` by scanning all their rows of `versions`."""
        batch = engine.batch()
        highs = [*selection.keys[1:], None]  # each range of keys ends where the next one begins
        for low, high, revision in zip(selection.keys, highs, selection.revisions, strict=True):
            if revision != _NOT_SELECTED:
                versions = engine.scan(*schema.version_rows(low, high))
                batch = await self._remove_versions(engine, versions, target, batch, budget)
        await self._save_progress(engine, batch, self._deleted, budget)

    async def _follow_events(self, engine: Engine, selection: Horizon, start: int, target: int, budget: Budget) -> None:
        """Prune those keys of `selection` that the events from revision `start` to `target` name."""
        store = self._store
        pruned_keys: set[bytes] = set()  # keys already pruned, whose later events can be skipped
        scan = store.scan(schema.event_from(start), schema.event_from(target + 1))
        while rows := scan.rows(_EVENTS):
            batch = engine.batch()
            if len(pruned_keys) > _HANDLED_MAX:
                pruned_keys.clear()
            for _, event in rows:
                key = event_key(event)
                if key in pruned_keys or selection.at(key) == _NOT_SELECTED or _creates_key(event):
                    continue
                # Bound the scan to this key's versions, or RocksDB might step over many deleted rows after them.
                versions = store.scan(schema.version_from(key, target), schema.version_end(schema.version_prefix(key)))
                batch = await self._remove_versions(engine, versions, target, batch, budget)
                pruned_keys.add(key)

            # The last revision may have more events, so it does not count as done yet.
            last_row, _ = rows[-1]
            last_revision, _ = schema.split_event(last_row)
            deleted = selection.capped(last_revision - 1)
            await self._save_progress(engine, batch, self._deleted.raised(deleted), budget)

    async def _remove_versions(
        self, engine: Engine, versions: Scan, target: int, batch: WriteBatch, budget: Budget
    ) -> WriteBatch:
        """Prune the keys in a scan of `versions`. Writes `batch` whenever it is full, and returns the unwritten batch.

        A key's newest deletion is removed after its other changes. Otherwise, a crash could leave an older put as the
        key's newest change, and no remaining event would make `_follow_events` visit that key again.
        """
        inverted_target = schema.pack_u64(schema.REVISION_MAX - target)  # so that rows are compared without decoding
        current_key: bytes | None = None
        newest_deletion: bytes | None = None  # the current key's row that is removed last
        kept_put: bytes | None = None  # the row of the put that holds the current key's value at `target`

        while rows := versions.rows(_VERSIONS):
            for row, change_kind in rows:
                is_newer_than_target = row[_INVERTED_REVISION] < inverted_target
                if is_newer_than_target:
                    continue

                is_deletion = change_kind == schema.TOMBSTONE
                if row[_KEY] != current_key:  # another key begins, with its newest change up to `target`
                    if newest_deletion is not None:
                        self._delete_change(batch, newest_deletion, target, kept_put)
                    current_key = row[_KEY]
                    newest_deletion = row if is_deletion else None
                    kept_put = None if is_deletion else row
                elif is_deletion and newest_deletion is None:
                    newest_deletion = row
                else:
                    self._delete_change(batch, row, target, kept_put)

            if batch.size_in_bytes() >= _BATCH_BYTES:
                await self._save_progress(engine, batch, self._deleted, budget)
                batch = engine.batch()
            await budget.pause_if_spent()

        if newest_deletion is not None:
            self._delete_change(batch, newest_deletion, target, kept_put)
        return batch

    def _delete_change(self, batch: WriteBatch, version_row: bytes, target: int, kept_put: bytes | None) -> None:
        """Delete the version, the event and the TTL record of one change, unless it happened at revision `target`."""
        prefix, revision, sub = schema.split_version(version_row)
        if revision >= target:
            return
        batch.delete(version_row)
        batch.delete(schema.event_row(revision, sub))
        self.removed += 1

        if self._store.has_ttl_records():
            # A txn may delete and put the same key, and both changes then share one TTL record.
            is_shared = kept_put is not None and kept_put[_INVERTED_REVISION] == version_row[_INVERTED_REVISION]
            if not is_shared:
                batch.delete(schema.ttl_record_row(revision, schema.version_user_key(prefix)))

    async def _save_progress(self, engine: Engine, batch: WriteBatch, deleted: Horizon, budget: Budget) -> None:
        """Write the batch, together with how far rows are deleted once it is written. Raises _Swapped."""
        await fail_async("compactBeforeBatch")
        differs_by_key = len(deleted.keys) > 1
        if differs_by_key:
            batch.put(schema.META_HORIZON, deleted.encode().SerializeToString())
        await self._write(engine, batch, schema.META_PRUNED, min(deleted.revisions), budget)
        if engine is not self._store.engine:
            raise _Swapped  # a snapshot replaced the state during the pause after the write
        self._deleted = deleted
        await fail_async("compactAfterBatch")
        await budget.pause_if_spent()

    async def _write(
        self, engine: Engine, batch: WriteBatch, progress_row: bytes, revision: int, budget: Budget
    ) -> None:
        """Store `revision` in `progress_row`, and write the batch once RocksDB will not delay it. Raises _Swapped."""
        await engine.settle(budget)
        if engine is not self._store.engine:
            raise _Swapped
        batch.put(progress_row, schema.pack_u64(revision))
        self._store.write(batch)
        await budget.pause_if_spent()


def _plan_passes(deleted: Horizon, pruned: Horizon) -> Iterator[tuple[int, int, Horizon]]:
    """Split the work into passes, and yield each as (start, target, selection), the lowest start first.

    A pass handles all keys whose rows are deleted up to the revision `start` and must be deleted up to the revision
    `target`. Its `selection` maps these keys to `target`, and all other keys to _NOT_SELECTED.
    """
    key_ranges = deleted.beside(pruned)
    intervals = {(start, target) for _, start, target in key_ranges if start < target}
    for start, target in sorted(intervals):
        selection = []
        for first_key, deleted_until, pruned_until in key_ranges:
            is_selected = deleted_until == start and pruned_until == target
            selection.append((first_key, target if is_selected else _NOT_SELECTED))
        yield start, target, Horizon.of(selection)


def _creates_key(event: bytes) -> bool:
    """Whether the event created its key.

    Such an event gives no reason to visit the key. Any older changes end in a deletion, whose event names the key too.
    """
    return not is_delete(event) and KeyValue.FromString(event_kv(event)).version == 1
