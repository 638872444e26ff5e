"""Finds what subscriptions have not read: the messages in their queues, and the changes after their offsets.

Each change is stored as an *event*. The rows of events sort by revision, so a row also serves as a position in the
history.
"""

from bisect import bisect_left
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.common.task_rules import message_prefixes
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.mvcc.history.records import Records
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.walk import ROWS, walk
from kvstore.pb.history_pb2 import Change, Place
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.tasks_pb2 import FAILED, Delivery, Subscription
from kvstore.state.tasks.ledger.assignment import DELIVERIES
from kvstore.state.tasks.reads import UNSUCCESSFUL, queue_of, read_end
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.topics.gaps import message_revision, row_after
from kvstore.state.topics.selection import is_reclaimed, is_wanted, pattern_of

_CHUNK_EVENTS: Final = 4096  # how many events are read and then matched against all subscriptions at once


async def queued(store: MvccStore, name: str, budget: Budget) -> AsyncGenerator[Delivery, None]:
    """Yield the unfinished messages in a subscription's queue, in no particular order."""
    async for _, value in _task_rows(store, DELIVERIES, name, budget):
        delivery = Delivery.FromString(value)
        if delivery.queue == SUBSCRIPTION_QUEUE + name:
            yield delivery


async def oldest_dead_letter(store: MvccStore, name: str, first: int, end: int, budget: Budget) -> int:
    """Return the lowest revision in [first, end) of a subscription's dead letters, or `end` if there is none."""
    rows = TaskRows(store)
    oldest = end
    async for id_, _ in _task_rows(store, UNSUCCESSFUL, name, budget):
        revision = message_revision(id_)
        if revision is None or not first <= revision < oldest:
            continue
        if _is_dead_letter(rows, id_, SUBSCRIPTION_QUEUE + name):
            oldest = revision
    return oldest


def _is_dead_letter(rows: TaskRows, id_: str, queue: str) -> bool:
    outcome = read_end(rows, id_)
    if outcome is None or outcome.state != FAILED:
        return False
    return queue_of(rows, id_) == queue


async def _task_rows(
    store: MvccStore, kind: bytes, name: str, budget: Budget
) -> AsyncGenerator[tuple[str, bytes], None]:
    """Yield the task id and the value of the rows that may belong to a subscription's messages."""
    for prefix in message_prefixes(name):
        low = schema.TASK + kind + prefix.encode()
        async for rows in walk(store.scan, low, schema.after(low), budget):
            for row, value in rows:
                yield row.removeprefix(schema.TASK + kind).decode(), value


@final
@dataclass(slots=True)
class Search:
    """A search for a subscription's first matching change after its offset."""

    subscription: Subscription
    offset: Place
    first_revision: int  # the revision at which the subscription resumes
    first_row: bytes  # the event row at which the search begins; the offset may lie inside `first_revision`
    low: bytes  # the subscription reads the keys [low, high)
    high: bytes | None  # None if the range has no end
    found_row: bytes | None = None  # the event row of the change, once it has been found

    @staticmethod
    def of(subscription: Subscription, offset: Place, first_revision: int) -> "Search":
        first_row = max(row_after(offset), schema.event_row(first_revision, 0))
        return Search(
            subscription, offset, first_revision, first_row, *range_bounds(subscription.key, subscription.range_end)
        )


class _Event(NamedTuple):
    key: bytes
    row: bytes
    kind: "Change.Kind.ValueType"
    is_reclaimed: bool  # whether the cluster itself deleted the key, to free space


async def search_all(store: MvccStore, searches: Sequence[Search], end_revision: int) -> None:
    """Run all searches up to `end_revision` in one pass over the events, so that idle subscriptions are cheap.

    Each search gets its result in its `found_row`.

    The pass also covers pruned revisions, where only the newest put of each key remains. Finding such a put shows that
    the subscription has missed a change. Missed changes of deleted keys cannot be detected this way.
    """
    budget = store.background_budget()
    end = schema.event_from(end_revision)
    not_started = sorted(searches, key=lambda search: search.first_row, reverse=True)  # the earliest comes last
    active: list[Search] = []
    next_row = b""
    while active or not_started:
        count = _CHUNK_EVENTS
        if not active:
            # Skip to the next search. It usually matches its first event, so read only that one.
            next_row = not_started[-1].first_row
            count = 1
        events, next_row = await _read_chunk(store, next_row, end, count, budget)
        if not events:
            return

        while not_started and not_started[-1].first_row < next_row:
            active.append(not_started.pop())
        for search in active:
            search.found_row = _first_wanted_row(store, search, events)
            await budget.pause_if_spent()
        active = [search for search in active if search.found_row is None]


async def _read_chunk(
    store: MvccStore, begin: bytes, end: bytes, count: int, budget: Budget
) -> tuple[list[_Event], bytes]:
    """Return the next events in key order, and the row at which to continue."""
    events: list[_Event] = []
    async for rows in walk(store.scan, begin, end, budget, min(count, ROWS)):
        records = Records(store)
        for row, event in rows:
            kind = Change.DELETE if is_delete(event) else Change.PUT
            events.append(_Event(event_key(event), row, kind, is_reclaimed(records, row, event)))
        if len(events) >= count:
            break

    if not events:
        return [], end
    next_row = events[-1].row + b"\0"  # the smallest row after the last one
    return sorted(events), next_row


def _first_wanted_row(store: MvccStore, search: Search, events: list[_Event]) -> bytes | None:
    """Return the row of the earliest event that the subscription would receive. `events` is in key order."""
    candidates = _events_of_keys(events, search.low, search.high)
    if not candidates:
        return None  # Return before compiling the pattern, so that idle subscriptions cost little.

    topic_pattern = pattern_of(search.subscription)  # None for a subscription to plain keys
    history_start = store.horizon.highest(search.low, search.high)
    earliest_row: bytes | None = None
    for event in candidates:
        if event.row < search.first_row:
            continue
        if earliest_row is not None and event.row >= earliest_row:
            continue
        if event.is_reclaimed and topic_pattern is not None:
            continue  # subscriptions to topics skip the deletions that only free space
        if search.subscription.kind not in (Change.ANY, event.kind) or not is_wanted(topic_pattern, event.key):
            continue

        # A topic's limits may prune its keys beyond the start of the history. No subscriber receives such an event.
        revision, _ = schema.split_event(event.row)
        is_dropped_by_limit = history_start <= revision < store.pruned.at(event.key)
        if not is_dropped_by_limit:
            earliest_row = event.row
    return earliest_row


def _events_of_keys(events: list[_Event], low: bytes, high: bytes | None) -> list[_Event]:
    """Return the events of the keys [low, high). The tuple (key,) sorts before every event of that key."""
    first = bisect_left(events, (low,))
    end = len(events) if high is None else bisect_left(events, (high,), first)
    return events[first:end]


def may_hide_unread(store: MvccStore, search: Search) -> bool:
    """Whether pruning may have removed an earlier, unread change of the key that the search found.

    Call this only if the search has ended at the first revision of the history. For example, a key was put at the
    revisions 7 and 10, and the history begins at 10. The put at 7 is gone, but the key's version shows that it existed.
    """
    if search.found_row is None:
        return False
    event = store.get(search.found_row)
    if event is None:
        return True
    if is_delete(event):
        return False

    kv = KeyValue.FromString(event_kv(event))
    if kv.version == 2:  # the only earlier change is the key's creation, whose revision is known
        return kv.create_revision > search.offset.revision
    # A key at version 1 has no earlier change. Above version 2, the revisions of the earlier changes are unknown, so
    # any of them may be unread.
    return kv.version > 2
