"""Begins a cluster's *epoch*, and makes the *jump* of a restored or forced cluster (operations/recovery/DESIGN.md).

Such a cluster has lost the end of its history, and cannot know which numbers were issued there. So it moves every
counter that clients can see past them: the revision, which is the fencing token of locks and elections, the fencing
tokens of tasks, and the revision of users and roles, which every JWT names. It also ends the turns of
subscribers and the attempts of workers, which may be ahead of the restored state.
"""

from typing import Final

from kvstore.common import levels
from kvstore.pb.command_pb2 import EntryRecord, FeatureLevel
from kvstore.queues.state.tasks.commands.workers import dismiss_all
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.topics.offsets import subscribers, unregistered
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.meta_rows import Epoch

# 100,000 revisions a second, which no cluster sustains. With a million, `--at` would take revisions for Unix times.
NS_PER_REVISION: Final = 10_000
BLIND_JUMP: Final = 1_000_000_000  # the length of a jump for which the clock is of no use


def jump_target(epoch: Epoch, now_ns: int) -> int:
    """Return the revision to jump to. The clock's revision is above all earlier ones, also those of other restores.

    BLIND_JUMP is no minimum, since it would put the cluster hours ahead of the clock, and so ahead of the next restore.
    """
    by_clock = now_ns // NS_PER_REVISION
    target = by_clock if by_clock > epoch.highest_known else epoch.highest_known + BLIND_JUMP
    return max(target, epoch.jump_minimum)


async def begin_epoch(group: WriteGroup, tasks: Lifecycle, request: FeatureLevel, index: int, term: int) -> None:
    """Apply the epoch in a request for a feature level. Several members may propose one, and the first counts."""
    if group.feature_level < levels.EPOCHS or group.epoch.id or not request.epoch:
        return
    if group.epoch.awaits_jump:
        await jump(group, tasks, request.revision, index, term)
    group.set_epoch(Epoch(origin=request.origin, id=request.epoch))


async def jump(group: WriteGroup, tasks: Lifecycle, target: int, index: int, term: int) -> None:
    """Move the counters to `target`, and compact. Like any compaction, this keeps the history and unread messages."""
    ledger = tasks.ledger
    restored_revision = group.current_revision
    revision = max(target, restored_revision + 1)
    group.skip_to(revision - 1)
    await _fence_subscribers(group, ledger)
    await dismiss_all(tasks, group)  # a run would go on after steps whose writes are lost
    if not group.end_request():
        group.skip_to(revision)

    # A record that names no member marks the gap, across which no watcher may resume.
    record = EntryRecord(index=index, term=term, time=group.entry_time, file_revision=restored_revision)
    record.origins.add(revision=revision)
    group.put_record(record.SerializeToString(deterministic=True))
    group.compact(revision)

    ledger.totals.number = max(ledger.totals.number, revision)
    ledger.write_totals()
    group.auth.skip_to(revision)


async def _fence_subscribers(group: WriteGroup, ledger: Ledger) -> None:
    """Delete the locks of ordered subscribers, which each commit compares. They may hold messages that are lost."""
    subscriptions = [*ledger.subscriptions.values(), *await unregistered(group, ledger)]
    for name in sorted(subscription.name for subscription in subscriptions):
        for lock in await subscribers(group, name):
            group.delete(lock.key, lock.SerializeToString())
