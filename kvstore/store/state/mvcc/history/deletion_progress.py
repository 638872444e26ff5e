"""How far a member has deleted its pruned history, and which passes remain.

A `Horizon` maps ranges of keys to revisions. `store.pruned` says how far rows may be deleted, and
`DeletionProgress.deleted` says how far they have been. A *pass* closes that gap for some of the keys.

The progress is stored in the same batch as the deletions, so the work can resume after a crash. Nothing that clients or
other members can see depends on it.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, final

from rocksdict import WriteBatch

from kvstore.common.failpoints import fail_async
from kvstore.pb.command_pb2 import HistoryHorizon
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.rewrite import Rewrite
from kvstore.store.state.mvcc.live import delete_marks
from kvstore.store.state.mvcc.store import MvccStore

# The revision that a pass gives to the keys that it does not handle. Pruning to revision 0 deletes nothing.
_NOT_SELECTED: Final = 0


@dataclass(frozen=True, slots=True)
class Pass:
    """The work for all keys whose rows are deleted up to the revision `start`, and must be deleted up to `target`."""

    start: int
    target: int
    selection: Horizon  # maps these keys to `target`, and all other keys to _NOT_SELECTED

    def includes(self, key: bytes) -> bool:
        return self.selection.at(key) != _NOT_SELECTED

    def key_ranges(self) -> list[tuple[bytes, bytes | None]]:
        return [(low, high) for low, high, revision in self.selection.ranges() if revision != _NOT_SELECTED]


def plan_passes(deleted: Horizon, pruned: Horizon) -> Iterator[Pass]:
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
        yield Pass(start, target, Horizon.of(selection))


@final
class DeletionProgress:
    """Writes the batches of deletions, and tracks what they have covered."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self.deleted = Horizon()  # for each key, the revision up to which its rows have been deleted
        self.deleted_changes = 0  # since the process started
        self.reload()
        store.on_swap.append(self.reload)  # a snapshot brings its own progress

    def reload(self) -> None:
        """Read from the store how far the pruned history has been deleted."""
        row = self._store.get(schema.META_PRUNED)
        deleted_for_all_keys = 0 if row is None else schema.unpack_u64(row)
        deleted_by_key = HistoryHorizon.FromString(self._store.get(schema.META_HORIZON) or b"")
        self.deleted = Horizon.decode(deleted_by_key, min_revision=deleted_for_all_keys)

    async def write(self, job: Rewrite, batch: WriteBatch, completes: Horizon | None = None) -> None:
        """Write a batch together with the progress. Raises StateReplaced.

        completes: how far the rows of some keys are deleted once this batch is written.
        """
        deleted = self.deleted
        if completes is not None:
            deleted = deleted.raised(completes)  # each key gets the later of its two revisions
        await fail_async("compactBeforeBatch")
        differs_by_key = len(deleted.keys) > 1
        if differs_by_key:
            batch.put(schema.META_HORIZON, deleted.encode().SerializeToString())
        await job.write(batch, schema.META_PRUNED, min(deleted.revisions))
        job.raise_if_replaced()  # the job may have paused after the write
        self.deleted = deleted
        await fail_async("compactAfterBatch")
        await job.budget.pause_if_spent()

    async def finish_pass(self, job: Rewrite, work: Pass) -> None:
        """Store that the pass is done, and delete the bookkeeping rows that precede every key's history."""
        await fail_async("compactBeforeFinish")
        batch = job.engine.batch()
        deleted = self.deleted.raised(work.selection)
        oldest_retained = min(deleted.revisions)
        if oldest_retained > work.start:
            batch.delete_range(schema.record_row(0), schema.record_row(oldest_retained))  # authors and times
        oldest_prunable = self._store.kept.lowest_of_others(deleted)
        if oldest_prunable > work.start:
            delete_marks(batch, job.engine, oldest_prunable)  # running totals of the bytes written
        await self.write(job, batch, completes=work.selection)
