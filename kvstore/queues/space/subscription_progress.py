"""Finds how far subscriptions have read, and so which part of the history each one still needs.

A change that a subscription wants is at first *unread*: it lies after the subscription's offset. For a consumer group
it then becomes a message in the group's queue, and a dead letter if it fails. Queued messages and dead letters only
refer to the history, so they need it too, until they get a copy (dead_letters.py). For example:

    revision 10   a dead letter                               first_needed
    revision 20   a queued message                            first_pending
    revision 31   the first revision after the offset         resume_revision
    revision 80   the next change of the subscription's keys  first_unread

A *horizon* is the revision at which the history begins, which may differ by key range. Two things move it: the
cluster's *retention policy*, and the *limits of a topic* on the number, size or age of its own messages.

Pruning tries to spare `first_needed`, but the subscription is told of a loss only if pruning passes `first_pending`. A
queued message is *removable* unless a consumer is working on it. Below `retention_floor`, even such a message is.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Final, final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.history_pb2 import Place
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.space.change_search import Search, may_hide_unread, search_all
from kvstore.queues.space.unread import dead_letters_in_history, queued_messages, removable_messages
from kvstore.queues.state.tasks.tables.consumer_groups import next_revision
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.topics.gaps import resume_revision
from kvstore.queues.state.topics.offsets import offset_of
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore

_NO_FLOOR: Final = Horizon()


@final
@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """How far one subscription has read. All numbers are revisions."""

    subscription: Subscription  # a copy, which later log entries do not change
    offset: Place
    resume_revision: int  # where reading would continue
    first_unread: int  # no unread change is older than this
    first_pending: int  # the oldest change that is unread, or is queued and removable
    first_needed: int  # the oldest change that is unread, queued or a dead letter
    retention_floor: int  # the retention policy prunes the changes before this, even if they are unread


async def read_progress(
    replica: Replica,
    tasks: Tasks,
    queues: Collection[str],
    target: Horizon,
    *,
    lookahead: int,
    floor: Horizon = _NO_FLOOR,
) -> list[Progress]:
    """Return the progress of the subscriptions with these queues. Deleted subscriptions are left out.

    target: how far the caller wants to prune. Unread changes are searched only for subscriptions that are behind it.
    lookahead: how many revisions from the target on are searched too.
    floor: how far the history is about to be pruned even if it is unread.
    """
    store = replica.store
    # A topic's limits never take a message from a working consumer, so they are no part of the floor.
    retention_floors = _without_topic_limits(floor.raised(store.horizon))  # the later of the two, for each key
    budget = store.background_budget()
    search_end = _search_end(store, target, lookahead)

    searches = []
    for queue in sorted(queues):
        subscription = tasks.ledger.subscriptions.get(queue)
        if subscription is not None:
            searches.append(_new_search(store, subscription))
        await budget.pause_if_spent()
    await search_all(store, [search for search in searches if _begins_before(search, target)], search_end)

    progresses = []
    for search in searches:
        was_searched = _begins_before(search, target)
        first_unread = _first_unread(store, search, search_end) if was_searched else search.first_revision
        retention_floor = first_kept_revision(retention_floors, search.subscription)
        progresses.append(await _progress_of(replica, tasks, search, first_unread, retention_floor, budget))
        await budget.pause_if_spent()
    return progresses


def _without_topic_limits(horizon: Horizon) -> Horizon:
    return replace(horizon, topics={})


def _search_end(store: MvccStore, target: Horizon, lookahead: int) -> int:
    """Return the revision before which the search ends. It covers all that the policy or a topic's limits drop."""
    latest_target = max([target.highest(), *target.topics.values()])
    return min(latest_target + lookahead, store.current_revision + 1)


def _new_search(store: MvccStore, stored_subscription: Subscription) -> Search:
    subscription = Subscription()
    subscription.CopyFrom(stored_subscription)
    offset = offset_of(store, subscription)
    first_revision = resume_revision(subscription, offset)
    if not first_revision:  # the subscription reads from the start of the history
        first_revision = first_kept_revision(store.horizon, subscription)
    return Search.of(subscription, offset, first_revision)


def _begins_before(search: Search, horizon: Horizon) -> bool:
    return search.first_revision < first_kept_revision(horizon, search.subscription)


def _first_unread(store: MvccStore, search: Search, search_end: int) -> int:
    """Return the first revision that may have an unread change, after a search that went up to `search_end`."""
    found_revision = search_end
    if search.found_row is not None:
        found_revision, _ = schema.split_event(search.found_row)
    if not _begins_before(search, store.horizon):
        return found_revision

    # The search began in pruned history, where only the newest put of each key is left. If there is any trace of a
    # lost change, its revision is unknown, so everything from the start of the search counts as unread.
    # For example, the search began at 100, and the history begins at 500. A put at 300 may have replaced one at 150.
    first_kept = first_kept_revision(store.horizon, search.subscription)
    found_pruned_change = found_revision < first_kept
    # A put in the first kept revision replaces its key's older put, which would have been the trace.
    trace_may_be_replaced = found_revision == first_kept and may_hide_unread(store, search)
    if found_pruned_change or trace_may_be_replaced:
        return search.first_revision
    return found_revision


async def _progress_of(
    replica: Replica, tasks: Tasks, search: Search, first_unread: int, retention_floor: int, budget: Budget
) -> Progress:
    """Combine the result of a search with the subscription's queue and dead letters.

    A message moves from the history to the queue and then to the dead letters. The three are read in that order, so
    that a message that moves meanwhile is not missed.
    """
    store = replica.store
    subscription = search.subscription
    first_kept = first_kept_revision(store.horizon, subscription)
    unread_revisions = [first_unread, *deferred_revisions(subscription)]

    queue = tasks.ledger.queues.get(SUBSCRIPTION_QUEUE + subscription.name)
    has_messages = queue is not None and queue.unfinished_count > 0
    messages = await queued_messages(store, subscription.name, budget) if has_messages else []
    removable_revisions = [message.revision for message in removable_messages(messages, retention_floor)]
    queued_revisions = [message.revision for message in messages]

    first_pending = min(unread_revisions + removable_revisions)
    first_needed = min(unread_revisions + queued_revisions)
    has_dead_letters = queue is not None and queue.row.dead
    if has_dead_letters:
        async for letter in dead_letters_in_history(store, subscription.name, range(first_kept, first_needed), budget):
            first_needed = min(first_needed, letter.revision)

    return Progress(
        subscription=subscription,
        offset=search.offset,
        resume_revision=search.first_revision,
        first_unread=first_unread,
        first_pending=first_pending,
        first_needed=first_needed,
        retention_floor=retention_floor,
    )


def first_kept_revision(horizon: Horizon, subscription: Subscription) -> int:
    """Return the revision from which `horizon` keeps the history of all keys of the subscription."""
    return horizon.highest(*range_bounds(subscription.key, subscription.range_end))


def deferred_revisions(subscription: Subscription) -> list[int]:
    """Return the next revision of each deferred key.

    A key is deferred if its messages are processed slowly. It then has its own offset, and does not block other keys.
    """
    return [next_revision(key.place) for key in subscription.deferred]
