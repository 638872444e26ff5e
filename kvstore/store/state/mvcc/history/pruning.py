"""Deletes pruned history in the background. This is the store's physical compaction.

The retention policy decides where the history begins, at most at the compact revision. This module deletes the rows.
Pruning a key to revision F keeps all that a query at or after F needs: every change since F, and the put that holds the
key's value at F. The history consists of three kinds of rows:

    events     e REVISION SUB        -> one change; SUB is its position within the revision
    versions   v KEY ~REVISION ~SUB  -> whether that change is a deletion; ~ inverts, so the newest change comes first
    records    r REVISION            -> the time and the authors of the log entry that ends at REVISION

Prefixes may have their own maximum ages, so F differs by key. A *pass* takes a selection of keys from the revision
`start` to `target`. It either *sweeps* all their versions, or visits only the keys that have events in between.

History is *pruned* once readers no longer see it, and *deleted* once its rows are gone. A `Horizon` has a revision for
each key: `store.pruned` says how far it is pruned, and `DeletionProgress.deleted` how far it is deleted.

A `Rewrite` has the time slice, and raises StateReplaced if a snapshot replaces the store's state. The deletion then
restarts from that snapshot's progress.
"""

from contextlib import suppress
from typing import Final, final

from kvstore.common import levels
from kvstore.common.queues.topics import topic_prefix
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.store.state.mvcc.engine import Engine
from kvstore.store.state.mvcc.history.deletion_progress import DeletionProgress, Pass, plan_passes
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.record_pruner import RecordPruner
from kvstore.store.state.mvcc.history.reindexing import rebuild_versions
from kvstore.store.state.mvcc.history.rewrite import Rewrite, StateReplaced
from kvstore.store.state.mvcc.history.version_pruner import VersionPruner
from kvstore.store.state.mvcc.scans import Scan
from kvstore.store.state.mvcc.store import MvccStore

_EVENTS_PER_STEP: Final = 128
_VERSIONS_PER_STEP: Final = 256
_BATCH_BYTES: Final = 32 << 10
_FINISHED_KEYS_MAX: Final = 50_000  # a few MB
_SWEPT_ROWS_MAX: Final = 32  # how many rows a sweep may read for each revision that it prunes


@final
class Compactor:
    """Deletes a store's pruned history. Check `pending` at startup and after each commit, and then call `run`."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._progress = DeletionProgress(store)
        self.running = False

    @property
    def removed(self) -> int:
        """The number of changes that were deleted since the process started."""
        return self._progress.deleted_changes

    @property
    def done_revision(self) -> int:
        """The revision up to which all pruned history has been deleted."""
        return min(self._progress.deleted.revisions)

    def has_deleted(self, horizon: Horizon) -> bool:
        """Whether the history that `horizon` prunes has been deleted."""
        deleted = self._progress.deleted
        return deleted.raised(horizon) == deleted

    @property
    def pending(self) -> bool:
        return not self.running and self._has_work

    @property
    def _has_work(self) -> bool:
        if self._must_rebuild_versions:
            return True
        is_deletion_behind = self._progress.deleted != self._store.pruned
        return is_deletion_behind and not self._must_wait_for_lease_sweeper

    @property
    def _must_rebuild_versions(self) -> bool:
        """Whether an earlier release has deleted rows of `versions`, without which pruning cannot find the events."""
        return self._store.versions_missing_until > 0

    @property
    def _must_wait_for_lease_sweeper(self) -> bool:
        """Whether revoking a large lease has left rows behind, which may still point to pruned events."""
        revoke_revisions = self._store.ended.values()  # 0 for a lease that has left no such rows
        return any(revoke_revisions)

    async def run(self) -> None:
        """Delete all pruned history, including what is pruned meanwhile. Returns early if LeaseSweeper must run."""
        assert not self.running, "one run at a time"
        self.running = True
        try:
            while self._has_work:
                with suppress(StateReplaced):
                    if self._must_rebuild_versions:
                        await rebuild_versions(self._store, events_per_batch=_EVENTS_PER_STEP)
                    else:
                        await self._run_passes()
        finally:
            self.running = False

    async def _run_passes(self) -> None:
        """Delete what is pruned now, beginning with the keys that are furthest behind."""
        store = self._store
        job = Rewrite(store)
        records = RecordPruner(store, job, self._progress, records_per_step=_EVENTS_PER_STEP)
        for pass_ in plan_passes(self._progress.deleted, store.pruned):
            # Below this level, the records are part of the hash that members compare, so all members must keep them.
            if store.feature_level >= levels.TRANSACTIONS:
                await records.prune(pass_.start, pass_.target)

            changes = _ChangePruner(store, job, self._progress, pass_)
            if _is_sweep_cheaper(job.engine, pass_):
                await changes.sweep_all_keys()
            else:
                await changes.visit_changed_keys()
            await self._progress.finish_pass(job, pass_)


@final
class _ChangePruner:
    """Deletes the events and versions of one pass."""

    def __init__(self, store: MvccStore, job: Rewrite, progress: DeletionProgress, pass_: Pass) -> None:
        self._store = store
        self._job = job
        self._progress = progress
        self._pass = pass_
        self._batch = job.engine.batch()

    async def sweep_all_keys(self) -> None:
        for low, high in self._pass.key_ranges():
            versions = self._job.engine.scan(*schema.version_rows(low, high))
            await self._prune_versions(versions)
        await self._write_batch()

    async def visit_changed_keys(self) -> None:
        pass_ = self._pass
        finished_keys: set[bytes] = set()
        events = self._store.scan(schema.event_from(pass_.start), schema.event_from(pass_.target + 1))
        while rows := events.rows(_EVENTS_PER_STEP):
            if len(finished_keys) > _FINISHED_KEYS_MAX:
                finished_keys.clear()  # bounds the memory; a second visit of a key is harmless
            for _, event in rows:
                key = event_key(event)
                needs_visit = key not in finished_keys and pass_.includes(key) and not _creates_key(event)
                if needs_visit:
                    await self._prune_versions(self._versions_up_to_target(key))
                    finished_keys.add(key)

            # The last revision may have more events, so it does not count as done yet.
            last_row, _ = rows[-1]
            last_revision, _ = schema.split_event(last_row)
            await self._write_batch(done_horizon=pass_.selection.capped(last_revision - 1))

    def _versions_up_to_target(self, key: bytes) -> Scan:
        # Bound the scan to this key's versions, or RocksDB might step over many deleted rows after them.
        end_row = schema.version_end(schema.version_prefix(key))
        return self._store.scan(schema.version_from(key, self._pass.target), end_row)

    async def _prune_versions(self, versions: Scan) -> None:
        pruner = VersionPruner(self._store, self._pass.target)
        while rows := versions.rows(_VERSIONS_PER_STEP):
            self._progress.deleted_changes += pruner.prune(self._batch, rows)
            if self._batch.size_in_bytes() >= _BATCH_BYTES:
                await self._write_batch()
            await self._job.budget.pause_if_spent()
        self._progress.deleted_changes += pruner.finish_key(self._batch)

    async def _write_batch(self, done_horizon: Horizon | None = None) -> None:
        """Write the deletions. `done_horizon` is the progress to save with them, if there is any."""
        await self._progress.write(self._job, self._batch, done_horizon)
        self._batch = self._job.engine.batch()


def _is_sweep_cheaper(engine: Engine, pass_: Pass) -> bool:
    """Whether to scan the versions of all keys, instead of visiting the keys that the events name.

    Only changed keys have rows to delete. But a sweep needs no seek for each key and reads no values, so it wins if
    there are many changes. It also wins for topics: each has a pass of its own, which would read the same events again.
    """
    has_only_topics = all(topic_prefix(low) for low, _ in pass_.key_ranges())
    has_many_changes = engine.estimated_rows() < (pass_.target - pass_.start) * _SWEPT_ROWS_MAX
    return has_only_topics or has_many_changes


def _creates_key(event: bytes) -> bool:
    """Whether the event created its key.

    Such an event gives no reason to visit the key. Any older changes end in a deletion, whose event names the key too.
    """
    return not is_delete(event) and KeyValue.FromString(event_kv(event)).version == 1
