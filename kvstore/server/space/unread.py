"""Finds what subscriptions have not read: the messages in their queues, and the changes after their offsets."""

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

_CHUNK: Final = 4096  # how many events are read and then matched against all subscriptions at once


async def queued(store: MvccStore, name: str, budget: Budget) -> AsyncGenerator[Delivery, None]:
    """Yield the unfinished messages in a subscription's queue, in no particular order."""
    async for _, value in _task_rows(store, DELIVERIES, name, budget):
        delivery = Delivery.FromString(value)
        if delivery.queue == SUBSCRIPTION_QUEUE + name:
            yield delivery


async def oldest_dead_letter(store: MvccStore, name: str, first: int, end: int, budget: Budget) -> int:
    """Return the lowest revision in [first, end) of a subscription's dead letters, or `end` if there is none."""
    rows = TaskRows(store)
    async for id_, _ in _task_rows(store, UNSUCCESSFUL, name, budget):
        revision = message_revision(id_)
        if revision is not None and first <= revision < end:
            outcome = read_end(rows, id_)
            if outcome is not None and outcome.state == FAILED and queue_of(rows, id_) == SUBSCRIPTION_QUEUE + name:
                end = revision
    return end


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

    source: Subscription
    offset: Place
    start: bytes  # the event row at which the search begins
    low: bytes
    high: bytes | None
    found: bytes = b""  # the event row of the change that was found

    @staticmethod
    def of(source: Subscription, offset: Place, first_revision: int) -> "Search":
        start = max(row_after(offset), schema.event_row(first_revision, 0))
        return Search(source, offset, start, *range_bounds(source.key, source.range_end))


class _Event(NamedTuple):
    key: bytes
    row: bytes
    kind: "Change.Kind.ValueType"
    is_reclaimed: bool


async def search_all(store: MvccStore, searches: Sequence[Search], end_revision: int) -> None:
    """Run all searches up to `end_revision` in one pass over the events, so that idle subscriptions are cheap.

    The pass also covers pruned revisions, where only the newest put of each key remains. Finding such a put shows that
    the subscription has missed a change. Missed changes of deleted keys cannot be detected this way.
    """
    budget = store.background_budget()
    end = schema.event_from(end_revision)
    later = sorted(searches, key=lambda one: one.start, reverse=True)
    active: list[Search] = []
    begin = b""
    while active or later:
        begin = begin if active else later[-1].start
        # A search usually matches its first event, so read only one event if no search is in progress.
        events, begin = await _chunk(store, begin, end, _CHUNK if active else 1, budget)
        if not events:
            return
        while later and later[-1].start < begin:
            active.append(later.pop())
        for one in active:
            one.found = _first_wanted(store, one, events)
            await budget.pause_if_spent()
        active = [one for one in active if not one.found]


async def _chunk(store: MvccStore, begin: bytes, end: bytes, count: int, budget: Budget) -> tuple[list[_Event], bytes]:
    """Return the next events in key order, and the row at which to continue."""
    events: list[_Event] = []
    async for rows in walk(store.scan, begin, end, budget, min(count, ROWS)):
        records = Records(store)
        for row, one in rows:
            kind = Change.DELETE if is_delete(one) else Change.PUT
            events.append(_Event(event_key(one), row, kind, is_reclaimed(records, row, one)))
        if len(events) >= count:
            break
    return sorted(events), events[-1].row + b"\0" if events else end


def _first_wanted(store: MvccStore, search: Search, events: list[_Event]) -> bytes:
    first = bisect_left(events, (search.low,))
    end = len(events) if search.high is None else bisect_left(events, (search.high,), first)
    if first == end:
        return b""  # Return before compiling the pattern, so that idle subscriptions cost little.
    found = b""
    pattern = pattern_of(search.source)
    begin = store.horizon.highest(search.low, search.high)
    for key, row, kind, reclaimed in events[first:end]:
        if reclaimed and pattern is not None:
            continue
        is_earlier = search.start <= row and (not found or row < found)
        if is_earlier and search.source.kind in (Change.ANY, kind) and is_wanted(pattern, key):
            # Ignore an event that `events_of` skips as pruned, since subscribers would never receive it.
            is_skipped = begin <= schema.split_event(row)[0] < store.pruned.at(key)
            found = found if is_skipped else row
    return found


def may_hide_unread(store: MvccStore, search: Search) -> bool:
    """Whether pruning may have removed an earlier, unread change of the key that the search found.

    Call this only if the change that was found is at the first revision of the history.
    """
    event = store.get(search.found)
    if event is None or is_delete(event):
        return event is None
    kv = KeyValue.FromString(event_kv(event))
    return kv.version > 2 or (kv.version == 2 and kv.create_revision > search.offset.revision)
