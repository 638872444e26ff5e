"""Records in the log what a pruning means for each subscription, before the pruning itself is proposed.

A *check* (`SubscriptionCheck`) is a log record that says: these revisions have been checked, so the subscription may
skip them. For example, a subscription would resume at revision 100, and the history will be pruned up to 500:

    its next change is at 700   the check skips to 700, and nothing is lost
    its next change is at 300   the check skips to 500, and has a *gap* from 300 to 499, of which the consumer is told

A subscription's `Progress` has three revisions that matter here:

    resume_revision   where it would continue to read (100)
    first_unread      the next change of its keys (700 or 300)
    first_pending     the same, or an older change that still waits in its queue

A *horizon* is the revision at which the history begins. state/topics/gaps.py applies the checks.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

import structlog

from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.tasks_pb2 import (
    CheckedSpan,
    Delivery,
    Gap,
    SubscriptionCheck,
    TaskCommand,
    TasksChecked,
)
from kvstore.queues.space.change_search import Search, last_wanted
from kvstore.queues.space.subscription_progress import Progress, first_kept_revision
from kvstore.queues.space.unread import queued_messages, removable_messages
from kvstore.queues.state.topics.gaps import message_revision
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.history.horizon import Horizon

log = structlog.get_logger(__name__)

ITEMS_MAX: Final = 1000  # maximum number of checks and pruned messages per request


class _Removal(NamedTuple):
    task_id: str
    cost: int  # the number of messages that are changed when this removal is applied


async def record_checks(
    replica: Replica, progresses: Sequence[Progress], new_horizon: Horizon, *, target: Horizon
) -> None:
    """Record the gaps that pruning to `new_horizon` causes. Raises KvError.

    A subscription that loses nothing gets a check too if it is behind `target`, the horizon that pruning aims for.
    """
    checks: list[SubscriptionCheck] = []
    for progress in progresses:
        first_kept = first_kept_revision(new_horizon, progress.subscription)
        loses_changes = progress.first_pending < first_kept
        if loses_changes:
            await _record_gap(replica, progress, first_kept)
        elif _should_skip_ahead(progress, target):
            checks.append(_new_check(progress, skip_to=progress.first_unread))

        if len(checks) == ITEMS_MAX:
            await _propose(replica, checks)
            checks = []
    if checks:
        await _propose(replica, checks)


async def confirm_gap(replica: Replica, queue: str, gap: Gap) -> None:
    """Record that an ordered subscriber has missed changes, which its later offsets will not show. Raises KvError."""
    await _propose(replica, [SubscriptionCheck(queue=queue, missed_revision=gap.last_revision + 1)])


def _should_skip_ahead(progress: Progress, target: Horizon) -> bool:
    """Whether the subscription holds back pruning with revisions that have nothing for it.

    If it resumes at 100 and its next change is at 700, every pruning towards a target of 900 would otherwise search the
    revisions in between again.
    """
    is_behind_target = progress.resume_revision < first_kept_revision(target, progress.subscription)
    return is_behind_target and progress.resume_revision < progress.first_unread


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
    # A message on which a consumer is working stays, unless the retention policy prunes it (`retention_floor`).
    candidates = removable_messages(messages, progress.retention_floor)
    lost = [message.delivery for message in candidates if message.revision < first_kept]
    first_batch, *later_batches = _steps(lost)

    check = _new_check(progress, skip_to=max(progress.first_unread, first_kept))
    check.gap.CopyFrom(Gap(first_revision=progress.first_pending, last_revision=first_kept - 1))
    # An ordered subscriber may hold these changes already. Its queue has retried dead letters, which no offset covers.
    if progress.subscription.is_ordered and not lost:
        search = Search.of(progress.subscription, progress.offset, progress.first_unread)
        last_change = await last_wanted(replica.store, search, first_kept)
        if last_change is not None:
            check.gap.last_change_revision = last_change.revision
            check.gap.last_change_sub = last_change.sub
    check.pruned.extend(first_batch)
    await _propose(replica, [check])
    _log_gap(progress, first_kept)

    gap_count = progress.subscription.gaps + 1  # including the gap that has just been recorded
    for task_ids in later_batches:
        await _propose(replica, [SubscriptionCheck(queue=check.queue, id=check.id, gaps=gap_count, pruned=task_ids)])


def _steps(lost: list[Delivery]) -> list[list[str]]:
    """Return the messages' task ids in one or more batches, each of which costs about ITEMS_MAX at most."""
    batches: list[list[str]] = [[]]
    batch_cost = 0
    for removal in _ordered_removals(lost):
        if batches[-1] and batch_cost + removal.cost > ITEMS_MAX:
            batches.append([])
            batch_cost = 0
        batches[-1].append(removal.task_id)
        batch_cost += removal.cost
    return batches


def _ordered_removals(lost: list[Delivery]) -> list[_Removal]:
    """Order the removals so that none of them causes another lost message to be delivered.

    If a key has the messages 1, 2 and 3, then 2 and 3 wait *behind* 1. Removing 1 would deliver 2, so the order is
    3, 2, 1. The first two removals only cancel their messages, and the last one deletes all three.
    """
    newest_first = sorted(lost, key=_revision_of, reverse=True)
    behind = [delivery for delivery in newest_first if delivery.is_behind]
    in_front = [delivery for delivery in newest_first if not delivery.is_behind]
    behind_by_key = Counter([delivery.order for delivery in behind])  # the field `order` identifies the key

    cancellations = [_Removal(task_id=delivery.task_id, cost=1) for delivery in behind]
    deletions = [_Removal(task_id=delivery.task_id, cost=1 + behind_by_key[delivery.order]) for delivery in in_front]
    return cancellations + deletions


def _revision_of(delivery: Delivery) -> int:
    task_id = delivery.task_id
    return message_revision(task_id) or 0  # the id of a message always has a revision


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
