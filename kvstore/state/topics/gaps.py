"""Applies the leader's checks of subscriptions before it prunes history (server/space/subscription_holds.py).

Every subscription whose offset lies in the history to be pruned is checked. The check advances the subscription past
changes that it does not want. If changes that it wants are to be pruned, the check records a gap. An ordered subscriber
learns of its gap by calling `SkipPruned`. A consumer group gets a special task, and the consumer that receives the task
reports the gap.
"""

from typing import Final

from kvstore.common.offsets import END_OF_REVISION
from kvstore.mvcc import schema
from kvstore.pb.history_pb2 import Place
from kvstore.pb.tasks_pb2 import Gap, Subscription, SubscriptionCheck, Task, TaskCancelRequest, TasksChecked
from kvstore.state.tasks.admission.ids import id_in_queue
from kvstore.state.tasks.commands.cancellation import cancel
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.tables.consumer_groups import message_offset, next_revision

# A task that reports a gap (pruned messages) has this sub-revision in its id. No real change uses it, so older clients
# treat the task as a pruned message.
GAP_SUB: Final = 999_999_999
_GAP_PRIORITY: Final = 255


def message_revision(id_: str) -> int | None:
    """Return the revision of the message with this task id, or None if the task is not a message."""
    offset = message_offset(id_)
    if offset is None:
        return None
    revision, sub = offset
    return None if sub == GAP_SUB else revision


def row_after(offset: Place) -> bytes:
    """Return the lowest event row that can follow an offset."""
    if offset.sub == END_OF_REVISION:
        return schema.event_row(offset.revision + 1, 0)
    return schema.event_row(offset.revision, offset.sub + 1)


def is_checked(source: Subscription, offset: Place) -> bool:
    """Whether the leader's last scan for unread messages applies to this offset. A seek backwards invalidates it."""
    return source.HasField("checked") and row_after(source.checked.after) <= row_after(offset)


def resume_revision(source: Subscription, offset: Place) -> int:
    """Return the first revision that can have an unread change, or 0 to read from the start of the history."""
    revision = next_revision(offset) if offset.revision else 0
    checked_until = source.checked.before_revision if is_checked(source, offset) else 0
    return max(revision, checked_until)


def has_open_gap(source: Subscription, offset: Place) -> bool:
    """Whether an ordered subscriber at this offset has yet to be told that unread messages were pruned."""
    if not source.HasField("gap") or not is_checked(source, offset):
        return False
    return next_revision(offset) <= source.gap.last_revision


def apply_checks(tasks: Lifecycle, command: TasksChecked, now: int) -> None:
    """Apply the leader's checks. A subscription that has changed meanwhile is skipped, and is checked again later."""
    for check in command.checks:
        source = tasks.ledger.sources.get(check.queue)
        if source is None or (source.id, source.gaps) != (check.id, check.gaps):
            continue
        if tasks.ledger.touch(check.queue).clearing:
            continue
        if check.HasField("checked"):
            _advance(tasks, source, check, now)
        for id_ in check.pruned:
            delivery = tasks.ledger.find(id_)
            if delivery is not None and delivery.queue == check.queue:
                cancel(tasks, TaskCancelRequest(id=id_), now)


def _advance(tasks: Lifecycle, source: Subscription, check: SubscriptionCheck, now: int) -> None:
    """Store the result of a check, and move a consumer group past the changes that it covers."""
    after = check.checked.after
    if source.is_ordered and not has_open_gap(source, after):
        source.ClearField("gap")
    source.checked.CopyFrom(check.checked)

    if not source.is_ordered:
        deferred_offsets = [key.place for key in source.deferred]
        for offset in [source.place, *deferred_offsets]:
            if row_after(after) <= row_after(offset):
                _move_past(offset, check.checked.before_revision - 1)
            else:
                _move_past(offset, check.gap.last_revision)

    if check.HasField("gap"):
        _record_gap(tasks, source, check, now)


def _record_gap(tasks: Lifecycle, source: Subscription, check: SubscriptionCheck, now: int) -> None:
    """Store a new gap. It includes the previous one, unless that has been reported."""
    gap = Gap(first_revision=check.gap.first_revision, last_revision=check.gap.last_revision)
    if source.HasField("gap"):
        is_unreported = source.is_ordered or _withdraw_report(tasks, check.queue, source.gap.task, now)
        if is_unreported:
            gap.first_revision = min(gap.first_revision, source.gap.first_revision)
    if not source.is_ordered:
        gap.task = _report(tasks, source, check.queue, gap, now)

    source.gap.CopyFrom(gap)
    source.gaps += 1
    source.missed_revision = gap.last_revision + 1


def _move_past(offset: Place, revision: int) -> None:
    if revision >= offset.revision:
        offset.revision = revision
        offset.sub = END_OF_REVISION


def _withdraw_report(tasks: Lifecycle, queue: str, id_: str, now: int) -> bool:
    """Cancel the previous gap report if no consumer has it yet, so that the new report can include its gap."""
    delivery = tasks.ledger.find(id_)
    if delivery is None or delivery.holder or delivery.queue != queue:
        return False
    cancel(tasks, TaskCancelRequest(id=id_), now)
    return True


def _report(tasks: Lifecycle, source: Subscription, queue: str, gap: Gap, now: int) -> str:
    """Create the task that tells a consumer group that unread messages were pruned.

    Its payload is the subscribed key, because a consumer's permissions are checked on that key.
    """
    id_ = f"{source.name}/{source.id}/gap{source.gaps}/{gap.last_revision}.{GAP_SUB}"
    task = Task(
        id=id_in_queue(tasks.rows, queue, id_),
        queue=queue,
        name=f"gap {gap.first_revision} {gap.last_revision}",
        payload=source.key,
        priority=_GAP_PRIORITY,
    )
    return tasks.create_all([task], now)[0]
