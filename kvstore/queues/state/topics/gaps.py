"""Applies the leader's checks of subscriptions before it prunes history (queues/space/subscription_holds.py).

Every subscription whose offset lies in the history to be pruned is checked. The check advances the subscription past
changes that it does not want. If changes that it wants are to be pruned, the check records a gap. An ordered subscriber
learns of its gap by calling `SkipPruned`. A consumer group gets a special task, and the consumer that receives the task
reports the gap.

An offset (a Place) is a revision and a position within it (`sub`). A subscription's `checked` is the stretch of history
that the last check has covered: from the offset `after` up to, but not including, `before_revision`. `gap` is its
latest gap, and `gaps` counts them. A gap is *open* until a subscriber or consumer has been told of it.

A check has these fields:

    id, gaps   the subscription's values when the leader read it
    checked    the stretch that it covers; if unset, the check only cancels messages
    gap        the unread revisions that will be pruned, if any
    pruned     the ids of the enqueued messages to cancel, since their changes will be pruned

A check with `missed_revision` only records that an ordered subscriber is told of its gap, which proves the loss.

For example, a consumer group has read up to revision 100, and the leader must prune everything before 500. If no change
in between is for that group, its offset just moves to the end of 499. Otherwise the group also gets a gap.
"""

from typing import Final

from kvstore.common import levels
from kvstore.common.key_ranges import range_bounds
from kvstore.common.queues.offsets import END_OF_REVISION
from kvstore.pb.history_pb2 import Place
from kvstore.pb.tasks_pb2 import Gap, Subscription, SubscriptionCheck, Task, TaskCancelRequest, TasksChecked
from kvstore.queues.state.tasks.admission.ids import id_in_queue
from kvstore.queues.state.tasks.commands.cancellation import cancel
from kvstore.queues.state.tasks.ledger.deliveries import is_running
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.tables.consumer_groups import message_offset, next_revision
from kvstore.queues.state.topics.offsets import offset_of
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.history.kept import KeptPrefixes
from kvstore.store.state.mvcc.store import Reader, history_state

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
    """Return the lowest event row that can follow an offset. Offsets are compared by these rows."""
    if offset.sub == END_OF_REVISION:
        return schema.event_row(offset.revision + 1, 0)
    return schema.event_row(offset.revision, offset.sub + 1)


def _is_at_or_before(offset: Place, other: Place) -> bool:
    return row_after(offset) <= row_after(other)


def last_check_covers(subscription: Subscription, offset: Place) -> bool:
    """Whether the leader's last check for unread messages applies to this offset. A seek backwards invalidates it."""
    return subscription.HasField("checked") and _is_at_or_before(subscription.checked.after, offset)


def resume_revision(subscription: Subscription, offset: Place) -> int:
    """Return the first revision that can have an unread change, or 0 to read from the start of the history."""
    revision = next_revision(offset) if offset.revision else 0
    checked_until = subscription.checked.before_revision if last_check_covers(subscription, offset) else 0
    return max(revision, checked_until)


def has_open_gap(subscription: Subscription, offset: Place) -> bool:
    """Whether an ordered subscriber at this offset has yet to be told that unread messages were pruned."""
    if not subscription.HasField("gap") or not last_check_covers(subscription, offset):
        return False
    return _precedes_end(offset, subscription.gap)


def _precedes_end(offset: Place, gap: Gap) -> bool:
    if gap.last_change_revision:
        return (offset.revision, offset.sub) < (gap.last_change_revision, gap.last_change_sub)
    return next_revision(offset) <= gap.last_revision


def apply_checks(lifecycle: Lifecycle, group: WriteGroup, command: TasksChecked, now: int) -> None:
    """Apply the leader's checks. A subscription that has changed meanwhile is skipped, and is checked again later."""
    kept = KeptPrefixes(history_state(group.get_cluster_row(schema.HISTORY)).kept)
    for check in command.checks:
        subscription = lifecycle.ledger.subscriptions.get(check.queue)
        if subscription is None:
            continue
        if check.missed_revision and lifecycle.level >= levels.EVENTS:
            _confirm_gap(lifecycle, subscription, check)
            continue
        if _is_outdated(check, subscription):
            continue
        low, high = range_bounds(subscription.key, subscription.range_end)
        if check.HasField("gap") and kept.keeps(low, high, check.gap.last_revision):
            continue  # the keys have been kept since the leader planned to prune them
        stored_queue = lifecycle.ledger.edit_queue(check.queue)  # this also persists the changes to its subscription
        if stored_queue.clearing:
            continue  # the queue's messages are being removed after a seek
        if check.HasField("checked"):
            if subscription.is_ordered:
                _update_ordered(lifecycle, group, subscription, check)
            else:
                _update_consumer_group(lifecycle, subscription, check, now)
        _cancel_pruned_messages(lifecycle, check, now)


def _confirm_gap(lifecycle: Lifecycle, subscription: Subscription, check: SubscriptionCheck) -> None:
    if subscription.HasField("gap"):  # otherwise a seek has discarded the gap
        lifecycle.ledger.edit_queue(check.queue)
        subscription.missed_revision = max(subscription.missed_revision, check.missed_revision)


def _is_outdated(check: SubscriptionCheck, subscription: Subscription) -> bool:
    is_redefined = subscription.id != check.id
    has_newer_gap = subscription.gaps != check.gaps
    return is_redefined or has_newer_gap


def _update_ordered(lifecycle: Lifecycle, reader: Reader, subscription: Subscription, check: SubscriptionCheck) -> None:
    """Store a check's result. A new gap absorbs the previous one if the subscriber has not been told of that yet.

    A check can arrive after a newer one, for example from a deposed leader. So it is judged by the current offset, and
    never moves the subscription back. The old rule trusts the check's own offset.
    """
    has_old_rule = lifecycle.level < levels.AGREED_LIMITS
    offset = check.checked.after if has_old_rule else offset_of(reader, subscription)
    is_gap_open = has_open_gap(subscription, offset)
    if has_old_rule or resume_revision(subscription, offset) < check.checked.before_revision:
        subscription.checked.CopyFrom(check.checked)
        if not is_gap_open:
            subscription.ClearField("gap")
    if check.HasField("gap"):
        gap = _new_gap(subscription, check, absorbs_previous=is_gap_open)
        last_change = Place(revision=check.gap.last_change_revision, sub=check.gap.last_change_sub)
        would_hide_previous = is_gap_open and _precedes_end(last_change, subscription.gap)
        if lifecycle.level >= levels.EVENTS and not would_hide_previous:
            gap.last_change_revision = last_change.revision
            gap.last_change_sub = last_change.sub
        _store_gap(subscription, gap)


def _update_consumer_group(
    lifecycle: Lifecycle, subscription: Subscription, check: SubscriptionCheck, now: int
) -> None:
    """Store a check's result, move the group past the history that it covers, and report a new gap."""
    subscription.checked.CopyFrom(check.checked)
    _advance(subscription.place, check)
    for busy_key in subscription.deferred:  # a key whose messages were put off has an earlier offset of its own
        _advance(busy_key.place, check)
    if not check.HasField("gap"):
        return

    is_gap_open = False
    if subscription.HasField("gap"):
        is_gap_open = _withdraw_report(lifecycle, check.queue, subscription.gap.task, now)
    gap = _new_gap(subscription, check, absorbs_previous=is_gap_open)
    gap.task = _create_report(lifecycle, subscription, check.queue, gap, now)
    _store_gap(subscription, gap)


def _cancel_pruned_messages(lifecycle: Lifecycle, check: SubscriptionCheck, now: int) -> None:
    for id_ in check.pruned:
        delivery = lifecycle.ledger.find(id_)
        if delivery is not None and delivery.queue == check.queue:
            cancel(lifecycle, TaskCancelRequest(id=id_), now)


def _new_gap(subscription: Subscription, check: SubscriptionCheck, *, absorbs_previous: bool) -> Gap:
    first_revision = check.gap.first_revision
    if absorbs_previous:
        first_revision = min(first_revision, subscription.gap.first_revision)
    return Gap(first_revision=first_revision, last_revision=check.gap.last_revision)


def _store_gap(subscription: Subscription, gap: Gap) -> None:
    subscription.gap.CopyFrom(gap)
    subscription.gaps += 1
    if not gap.last_change_revision:  # otherwise the subscriber may hold all these changes, and miss none
        subscription.missed_revision = gap.last_revision + 1  # an exclusive bound


def _advance(offset: Place, check: SubscriptionCheck) -> None:
    """Move an offset forward, past the history in which the check has left it nothing to read."""
    covered_history = check.checked
    if _is_at_or_before(covered_history.after, offset):
        _move_past(offset, covered_history.before_revision - 1)
    else:
        # The check began after this offset, so skip only the gap. Without a gap, that is revision 0, which is empty.
        _move_past(offset, check.gap.last_revision)


def _move_past(offset: Place, revision: int) -> None:
    if revision >= offset.revision:
        offset.revision = revision
        offset.sub = END_OF_REVISION


def _withdraw_report(lifecycle: Lifecycle, queue: str, id_: str, now: int) -> bool:
    """Cancel the previous gap report if no consumer has it yet, and return whether it was cancelled."""
    delivery = lifecycle.ledger.find(id_)
    if delivery is None or is_running(delivery) or delivery.queue != queue:
        return False
    cancel(lifecycle, TaskCancelRequest(id=id_), now)
    return True


def _create_report(lifecycle: Lifecycle, subscription: Subscription, queue: str, gap: Gap, now: int) -> str:
    """Create the task that tells a consumer group that unread messages were pruned, and return its id.

    Its payload is the subscribed key, because a consumer's permissions are checked on that key.
    """
    id_ = f"{subscription.name}/{subscription.id}/gap{subscription.gaps}/{gap.last_revision}.{GAP_SUB}"
    task = Task(
        id=id_in_queue(lifecycle.rows, queue, id_),
        queue=queue,
        name=f"gap {gap.first_revision} {gap.last_revision}",
        payload=subscription.key,
        priority=_GAP_PRIORITY,
    )
    return lifecycle.create_all([task], now)[0]
