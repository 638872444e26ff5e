"""Ends the epoch of a store that is restored or forced, so that its cluster jumps before it serves.

The jump depends on the clock, so members can agree on it only through the log, which needs levels.EPOCHS. A lone member
below that level jumps here instead. It can then hold its level, and be rolled back to the previous release.
"""

import time
from dataclasses import dataclass

from kvstore.common import levels
from kvstore.operations.recovery.restore import RestoreError
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.state.cluster.epochs import jump, jump_target
from kvstore.store.state.cluster.members import ClusterTable
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.meta_rows import Epoch


@dataclass(frozen=True, slots=True)
class SeenRevisions:
    """What is known about the revisions that clients may have seen, apart from those in the store."""

    highest: int = 0  # in the backups of other clusters at the same destination
    bump: int = 0  # --bump-revision: the operator's bound on how many followed the store's last one


async def end_epoch(group: WriteGroup, seen: SeenRevisions, index: int, term: int, *, is_alone: bool) -> None:
    """Add the end of the epoch to a group that will be committed at this index and term. Raises RestoreError."""
    store = group.store
    tasks = Tasks(store)
    last_issued = max(group.current_revision, tasks.ledger.totals.number)
    ended = Epoch(
        origin=ClusterTable(store).origin,
        highest_known=max(last_issued, seen.highest, store.epoch.highest_known),
        jump_minimum=max(last_issued + seen.bump, store.epoch.jump_minimum),
    )
    if ended.jump_minimum > schema.RESTORED_REVISION_MAX:
        raise RestoreError(f"revision {ended.jump_minimum} is too large; give a smaller --bump-revision")

    if is_alone and store.feature_level < levels.EPOCHS:
        tasks.begin_entry(group)
        await jump(group, tasks, jump_target(ended, time.time_ns()), index, term)
        tasks.flush(group)
        group.set_epoch(Epoch(origin=ended.origin))
    else:
        group.set_epoch(ended)
