"""Records in the log what a pruning means for each subscription, before the pruning itself is proposed.

A *check* lets a subscription skip revisions. For example, a subscription would resume at revision 100, and the history
is about to be pruned up to 500:

    its next change is at 700   the check skips to 700, and nothing is lost
    its next change is at 300   the check skips to 500, and has a *gap* from 300 to 499, of which the consumer is told

A *horizon* is the revision at which the history begins. state/topics/gaps.py applies the checks.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final

import structlog

from kvstore.common.offsets import END_OF_REVISION
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.mvcc.history.horizon import Horizon
from kvstore.pb.history_pb2 import Place
from kvstore.pb.tasks_pb2 import (
    CheckedSpan,
    Delivery,
    Gap,
    SubscriptionCheck,
    TaskCommand,
    TasksChecked,
    TasksFeed,
)
from kvstore.server.replica import Replica
from kvstore.server.space.subscription_progress import Progress, droppable, first_kept_revision, queued_messages
from kvstore.state.command import Op
from kvstore.state.topics.gaps import message_revision

log = structlog.get_logger(__name__)

ITEMS_MAX: Final = 1000  # maximum number of checks and pruned messages per request


async def record_checks(
    replica: Replica, examined: Sequence[Progress], new_horizon: Horizon, *, target: Horizon
) -> None:
    """Record the gaps that pruning to `new_horizon` causes. Raises KvError.

    A subscription that loses nothing gets a check too if it is behind `target`, the horizon that pruning aims for.
    """
    checks: list[SubscriptionCheck] = []
    for progress in examined:
        first_kept = first_kept_revision(new_horizon, progress.subscription)
        is_behind_target = progress.resume_revision < first_kept_revision(target, progress.subscription)
        can_skip_ahead = progress.resume_revision < progress.first_unread
        if progress.first_pending < first_kept:
            await _record_gap(replica, progress, first_kept)
        elif is_behind_target and can_skip_ahead:
            checks.append(_new_check(progress, skip_to=progress.first_unread))

        if len(checks) == ITEMS_MAX:
            await _propose(replica, checks)
            checks = []
    if checks:
        await _propose(replica, checks)


async def move_groups(replica: Replica, examined: Sequence[Progress], horizon: Horizon) -> None:
    """Move lagging consumer groups to the start of the history, at a feature level that has no checks.

    The command that dispatches messages (TasksFeed) also moves a group's offset, so it is sent without messages. A gap
    is then visible only in the list of groups.
    """
    for progress in examined:
        group = progress.subscription
        first_kept = first_kept_revision(horizon, group)
        if progress.resume_revision >= first_kept:
            continue

        old_offset = group.place
        new_offset = Place(revision=first_kept - 1, sub=END_OF_REVISION)
        move = TasksFeed(queue=SUBSCRIPTION_QUEUE + group.name, id=group.id, after=old_offset, place=new_offset)
        if progress.first_unread < first_kept:
            move.missed_revision = first_kept
            _log_gap(progress, first_kept)
        await replica.propose_one(Op.TASK, TaskCommand(feed=move).SerializeToString())


def _new_check(progress: Progress, skip_to: int) -> SubscriptionCheck:
    """Return a check. Apply ignores it if the subscription's id or its number of gaps has changed meanwhile."""
    subscription = progress.subscription
    return SubscriptionCheck(
        queue=SUBSCRIPTION_QUEUE + subscription.name,
        id=subscription.id,
        gaps=subscription.gaps,
        checked=CheckedSpan(after=progress.offset, before_revision=skip_to),
    )


async def _record_gap(replica: Replica, progress: Progress, first_kept: int) -> None:
    """Record that a subscription loses its changes before `first_kept`, and remove them from its queue."""
    messages = await queued_messages(replica.store, progress.subscription.name, replica.store.budget())
    candidates = droppable(messages, progress.retention_floor)
    lost = [message.delivery for message in candidates if message.revision < first_kept]
    first_step, *later_steps = _steps(lost)

    check = _new_check(progress, skip_to=max(progress.first_unread, first_kept))
    check.gap.CopyFrom(Gap(first_revision=progress.first_pending, last_revision=first_kept - 1))
    check.pruned.extend(first_step)
    await _propose(replica, [check])
    _log_gap(progress, first_kept)

    gap_count = check.gaps + 1  # including the gap that has just been recorded
    for task_ids in later_steps:
        await _propose(replica, [SubscriptionCheck(queue=check.queue, id=check.id, gaps=gap_count, pruned=task_ids)])


def _steps(lost: list[Delivery]) -> list[list[str]]:
    """Divide the removal of messages into one or more steps of about ITEMS_MAX, and return each step's task ids.

    The messages of one key are delivered in order: if a key has the messages 1, 2 and 3, then 2 and 3 are *blocked*.
    Removing 1 would deliver 2, so the blocked messages go first, and the order is 3, 2, 1.

    Removing a blocked message only marks it as cancelled. All three messages are deleted when 1 is removed, so that
    removal costs as much as three.
    """
    newest_first = sorted(lost, key=_revision_of, reverse=True)
    blocked = [delivery for delivery in newest_first if delivery.is_behind]
    unblocked = [delivery for delivery in newest_first if not delivery.is_behind]
    blocked_by_key = Counter([delivery.order for delivery in blocked])  # the field `order` identifies the key
    costs = [(delivery.item, 1) for delivery in blocked]
    costs += [(delivery.item, 1 + blocked_by_key[delivery.order]) for delivery in unblocked]

    steps: list[list[str]] = [[]]
    step_cost = 0
    for task_id, cost in costs:
        if steps[-1] and step_cost + cost > ITEMS_MAX:
            steps.append([])
            step_cost = 0
        steps[-1].append(task_id)
        step_cost += cost
    return steps


def _revision_of(delivery: Delivery) -> int:
    task_id = delivery.item
    return message_revision(task_id) or 0


async def _propose(replica: Replica, checks: list[SubscriptionCheck]) -> None:
    command = TaskCommand(checked=TasksChecked(checks=checks))
    await replica.propose_one(Op.TASK, command.SerializeToString())


def _log_gap(progress: Progress, first_kept: int) -> None:
    log.warning(
        "subscription missed changes that were pruned from history",
        subscription=progress.subscription.name,
        first_revision=progress.first_pending,
        last_revision=first_kept - 1,
    )
