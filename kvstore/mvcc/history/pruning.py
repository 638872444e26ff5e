"""Deletes pruned history in the background. This is the store's physical compaction.

Compact(C) only changes a number. So does pruning the history before a revision F, which is at most C (retention.py
chooses F). This module then deletes the rows, in time slices. It keeps all that a query at or after F needs: every
change since F, and each key's newest change before F if that is a put.

Only keys that have changed since the last run can have rows to delete, and the events since then name these keys. So
the work depends on the number of changes, not of keys. If there are many changes relative to the size of the store, it
is cheaper to sweep all rows of `versions`: a sweep needs no seek for each key, and reads no values. If prefixes have
their own maximum ages, F differs by key (horizon.py). Keys that need the same revisions pruned are handled together.

The progress is stored in the same batch as the deletions, so a crash loses at most one slice, or the reads of one
sweep. Nothing that clients or other members can see depends on the progress.

Earlier releases deleted the rows of `versions` up to C and kept all events. In a store that such a release has used,
these rows are first rebuilt from the events, newest first (`_rebuild_versions`). The rebuild keeps its progress in the
row that those releases read. So if one of them opens the store in between, it deletes the rebuilt rows again.

After MvccStore.swap, the run restarts from the progress of the new state.
"""

from bisect import bisect_left
from contextlib import suppress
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
_VERSIONS: Final = 256
_BATCH_BYTES: Final = 32 << 10
_HANDLED_MAX: Final = 50_000  # maximum number of keys remembered as already pruned (a few MB)
# Pruning sweeps all of `versions` if the store's row count divided by the number of revisions to prune is below this.
# Otherwise, it finds the keys from the events.
_SWEPT_ROWS_MAX: Final = 32


class _Swapped(Exception):
    """A snapshot has replaced the state, so the run is deleting rows from a database that is no longer in use."""


@final
class Compactor:
    """Deletes a store's pruned history. Check `pending` at startup and after each commit, and then call `run`."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self.running = False
        self.removed = 0  # changes deleted since the process started
        self._kept_put = b""  # the key and revision of the last put that pruning decided to keep
        self.reload()
        store.on_swap.append(self.reload)

    def reload(self) -> None:
        """Read from the store how far the pruned history has been deleted."""
        row = self._store.get(schema.META_PRUNED)
        done_for_all_keys = 0 if row is None else schema.unpack_u64(row)
        done_by_key = HistoryHorizon.FromString(self._store.get(schema.META_HORIZON) or b"")
        self._done = Horizon.decode(done_by_key, done_for_all_keys)

    @property
    def done_revision(self) -> int:
        """The revision up to which all pruned history has been deleted."""
        return min(self._done.revisions)

    @property
    def pending(self) -> bool:
        return not self.running and self._has_work

    @property
    def _has_work(self) -> bool:
        store = self._store
        if store.compacted_revision:
            return True
        # Wait for LeaseSweeper: the stale rows of a large revoke may point to events that pruning would delete.
        return self._done != store.pruned and not any(store.ended.values())

    async def run(self) -> None:
        """Delete all pruned history, including what is pruned meanwhile. Returns early if LeaseSweeper must run."""
        assert not self.running, "one run at a time"
        self.running = True
        try:
            while self._has_work:
                with suppress(_Swapped):
                    if self._store.compacted_revision:
                        await self._rebuild_versions()
                    else:
                        await self._advance()
        finally:
            self.running = False

    async def _rebuild_versions(self) -> None:
        """Rebuild the rows of `versions` that an earlier release has deleted, and the size records of live.py."""
        store = self._store
        engine = store.engine
        budget = store.background_budget()
        end = schema.event_from(store.compacted_revision + 1)
        written = store.live.base_written

        while rows := store.scan_back(schema.event_from(0), end).rows(_EVENTS):
            batch = engine.batch()
            for row, event in rows:
                revision, sub = schema.split_event(row)
                version = schema.version_key(event_key(event), revision, sub)
                batch.put(version, schema.TOMBSTONE if is_delete(event) else b"")
                before = written
                written -= len(row) + len(event) + len(version)
                if before // MARK_BYTES != written // MARK_BYTES:
                    put_mark(batch, revision - 1, 0, written)
            end, _ = rows[-1]
            revision, _ = schema.split_event(end)
            await self._write(engine, batch, schema.META_COMPACTED, revision, budget)

        batch = engine.batch()
        put_mark(batch, 0, 0, written)
        await self._write(engine, batch, schema.META_COMPACTED, 0, budget)
        store.load_history()

    async def _advance(self) -> None:
        """Delete what is pruned now, beginning with the keys that are furthest behind."""
        store = self._store
        engine = store.engine
        budget = store.background_budget()
        steps = self._done.beside(store.pruned)
        checked = store.first_revision
        intervals = {(done, due) for _, done, due in steps if done < due}

        for begin, target in sorted(intervals):
            if store.feature_level >= schema.LEVEL_TRANSACTIONS:
                await self._remove_records(engine, max(begin, checked), target, budget)
                # A record (author and time) belongs to all keys, so each revision needs to be checked only once.
                checked = max(checked, target)
            goal = _goal_of(steps, begin, target)
            await self._prune_to(engine, goal, begin, target, budget)

    async def _prune_to(self, engine: Engine, goal: Horizon, begin: int, target: int, budget: Budget) -> None:
        """Prune the keys of `goal` from revision `begin` up to `target`, if they changed in these revisions."""
        # For topics, scan `versions` and not the events. Each topic is pruned over its own interval of revisions, so
        # the same events would be read again for each topic.
        only_topics = all(topic_prefix(key) for key in goal.keys if goal.at(key))
        has_many_changes = engine.estimated_rows() < (target - begin) * _SWEPT_ROWS_MAX
        if only_topics or has_many_changes:
            await self._sweep(engine, goal, target, budget)
        else:
            await self._follow_events(engine, goal, begin, target, budget)

        await fail_async("compactBeforeFinish")
        batch = engine.batch()
        reached = self._done.raised(goal)
        first = min(reached.revisions)
        if first > begin:
            batch.delete_range(schema.record_row(0), schema.record_row(first))
            delete_marks(batch, engine, first)
        await self._save_progress(engine, batch, reached, budget)

    async def _remove_records(self, engine: Engine, first: int, end: int, budget: Budget) -> None:
        """Delete the records (author and time) of the entries in [first, end) whose changes are all pruned.

        Without this, a busy prefix with a short retention would leave its records behind.
        """
        store = self._store
        horizon = store.pruned
        while first < end:
            rows = engine.scan(schema.record_row(first), schema.record_row(end)).rows(_EVENTS)
            if not rows:
                return
            last_revisions = [schema.unpack_u64(row[1:]) for row, _ in rows]
            _, first_record = rows[0]
            origins = EntryRecord.FromString(first_record).origins
            first = origins[0].revision if origins else last_revisions[0]

            # Keep the record at each revision where a key range's history begins, because the record holds that start
            # time.
            kept = {bisect_left(last_revisions, revision) for revision in horizon.revisions if revision >= first}
            async for revision, _ in retained(store, horizon, first, last_revisions[-1] + 1, budget):
                kept.add(bisect_left(last_revisions, revision))

            batch = engine.batch()
            for position, (row, record) in enumerate(rows):
                # A record without origins marks a restore from a snapshot file, and is kept.
                if position not in kept and EntryRecord.FromString(record).origins:
                    batch.delete(row)
            await self._save_progress(engine, batch, self._done, budget)
            first = last_revisions[-1] + 1

    async def _sweep(self, engine: Engine, goal: Horizon, target: int, budget: Budget) -> None:
        """Prune the keys of `goal` by scanning all their rows of `versions`."""
        batch = engine.batch()
        highs = [*goal.keys[1:], None]
        for low, high, revision in zip(goal.keys, highs, goal.revisions, strict=True):
            if revision:
                batch = await self._remove_versions(
                    engine, engine.scan(*schema.version_rows(low, high)), target, batch, budget
                )
        await self._save_progress(engine, batch, self._done, budget)

    async def _follow_events(self, engine: Engine, goal: Horizon, begin: int, target: int, budget: Budget) -> None:
        """Prune those keys of `goal` that the events from revision `begin` to `target` name."""
        store = self._store
        handled: set[bytes] = set()  # keys already pruned, whose later events can be skipped
        scan = store.scan(schema.event_from(begin), schema.event_from(target + 1))
        while rows := scan.rows(_EVENTS):
            batch = engine.batch()
            if len(handled) > _HANDLED_MAX:
                handled.clear()
            for _, event in rows:
                key = event_key(event)
                if key in handled or not goal.at(key) or _creates(event):
                    continue
                # Bound the scan to this key's versions, or RocksDB might step over many deleted rows after them.
                versions = store.scan(schema.version_from(key, target), schema.version_end(schema.version_prefix(key)))
                batch = await self._remove_versions(engine, versions, target, batch, budget)
                handled.add(key)

            # The last revision may have more events, so it does not count as done yet.
            last_row, _ = rows[-1]
            last_revision, _ = schema.split_event(last_row)
            reached = goal.capped(last_revision - 1)
            await self._save_progress(engine, batch, self._done.raised(reached), budget)

    async def _remove_versions(
        self, engine: Engine, versions: Scan, target: int, batch: WriteBatch, budget: Budget
    ) -> WriteBatch:
        """Add the removals for the keys of a scan of `versions` to the batch. Returns the batch to use next."""
        inverted_target = schema.pack_u64(schema.REVISION_MAX - target)
        # Delete a key's newest tombstone last. Otherwise, a crash could leave an older version as the key's newest, and
        # no remaining event would make pruning revisit that key (see `_creates`).
        deletion = b""
        prefix = b""  # identifies the key whose versions are being read

        while rows := versions.rows(_VERSIONS):
            for row, mark in rows:
                inverted_revision = row[-schema.POSITION_BYTES : -schema.SUB_BYTES]
                if inverted_revision < inverted_target:  # this version is newer than `target`
                    continue
                if row[: -schema.POSITION_BYTES] != prefix:  # the key's newest change up to `target`
                    if deletion:
                        self._delete_change(batch, deletion, target)
                    prefix = row[: -schema.POSITION_BYTES]
                    deletion = row if mark == schema.TOMBSTONE else b""
                    self._kept_put = b"" if deletion else row[: -schema.SUB_BYTES]
                elif mark == schema.TOMBSTONE and not deletion:
                    deletion = row
                else:
                    self._delete_change(batch, row, target)

            if batch.size_in_bytes() >= _BATCH_BYTES:
                await self._save_progress(engine, batch, self._done, budget)
                batch = engine.batch()
            await budget.pause_if_spent()

        if deletion:
            self._delete_change(batch, deletion, target)
        return batch

    def _delete_change(self, batch: WriteBatch, version: bytes, target: int) -> None:
        """Delete one change, unless it happened at revision `target`."""
        prefix, revision, sub = schema.split_version(version)
        if revision < target:
            batch.delete(version)
            batch.delete(schema.event_row(revision, sub))
            # A txn may delete and put the same key, and both changes then share one TTL record. Keep that record if the
            # put is kept.
            if self._store.has_ttl_records() and version[: -schema.SUB_BYTES] != self._kept_put:
                batch.delete(schema.ttl_record_row(revision, schema.version_user_key(prefix)))
            self.removed += 1

    async def _save_progress(self, engine: Engine, batch: WriteBatch, done: Horizon, budget: Budget) -> None:
        await fail_async("compactBeforeBatch")
        if len(done.keys) > 1:
            batch.put(schema.META_HORIZON, done.encode().SerializeToString())
        await self._write(engine, batch, schema.META_PRUNED, min(done.revisions), budget)
        if engine is not self._store.engine:
            raise _Swapped  # a snapshot replaced the state during the pause after the write
        self._done = done
        await fail_async("compactAfterBatch")
        await budget.pause_if_spent()

    async def _write(self, engine: Engine, batch: WriteBatch, progress: bytes, revision: int, budget: Budget) -> None:
        await engine.settle(budget)
        if engine is not self._store.engine:
            raise _Swapped
        batch.put(progress, schema.pack_u64(revision))
        self._store.write(batch)
        await budget.pause_if_spent()


def _goal_of(steps: list[tuple[bytes, int, int]], begin: int, target: int) -> Horizon:
    """Return a horizon that is `target` for the keys that must be pruned from `begin` to `target`, and 0 for others."""
    goals = []
    for key, done, due in steps:
        is_included = done == begin and due == target
        goals.append((key, target if is_included else 0))
    return Horizon.of(goals)


def _creates(event: bytes) -> bool:
    """Whether the event created its key. Pruning skips these, since any earlier delete's event also names the key."""
    return not is_delete(event) and KeyValue.FromString(event_kv(event)).version == 1
