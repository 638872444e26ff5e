"""Begins a cluster's *epoch*, and makes the *jump* of a restored or forced cluster (operations/recovery/DESIGN.md).

Such a cluster has lost the end of its history, and cannot know which numbers were issued there. So it moves every
counter that clients can see past them: the revision, which is the fencing token of locks and elections, the fencing
tokens of tasks, and the revision of users and roles, which every JWT names. It also ends the turns of
subscribers and the attempts of workers, which may be ahead of the restored state.
"""

from typing import Final

from kvstore.common import levels
from kvstore.pb.command_pb2 import EntryRecord, FeatureLevel
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.meta_rows import Epoch
from kvstore.store.state.queues import Queues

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


async def begin_epoch(group: WriteGroup, queues: Queues, request: FeatureLevel, index: int, term: int) -> None:
    """Apply the epoch in a request for a feature level. Several members may propose one, and the first counts."""
    if group.feature_level < levels.EPOCHS or group.epoch.id or not request.epoch:
        return
    if group.epoch.awaits_jump:
        await jump(group, queues, request.revision, index, term)
    group.set_epoch(Epoch(origin=request.origin, id=request.epoch))


async def jump(group: WriteGroup, queues: Queues, target: int, index: int, term: int) -> None:
    """Move the counters to `target`, and compact. Like any compaction, this keeps the history and unread messages."""
    restored_revision = group.current_revision
    revision = max(target, restored_revision + 1)
    group.skip_to(revision - 1)
    await queues.jump(group, revision)
    if not group.end_request():
        group.skip_to(revision)

    # A record that names no member marks the gap, across which no watcher may resume.
    record = EntryRecord(index=index, term=term, time=group.entry_time, file_revision=restored_revision)
    record.origins.add(revision=revision)
    group.put_record(record.SerializeToString(deterministic=True))
    group.compact(revision)
    group.auth.skip_to(revision)
