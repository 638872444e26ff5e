"""Searches the history for the first or last change that each subscription has not read.

Each change is stored as an *event*. The rows of events sort by revision, so a row also serves as a position in the
history.
"""

from bisect import bisect_left
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final, NamedTuple, final

from kvstore.common.key_ranges import range_bounds
from kvstore.pb.history_pb2 import Change, Place
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.state.topics.gaps import row_after
from kvstore.queues.state.topics.selection import is_reclaimed
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.store.state.mvcc.history.log import events_of
from kvstore.store.state.mvcc.history.records import Records
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.walk import ROWS, walk
from kvstore.store.state.subscribed_keys import is_wanted, pattern_of

_CHUNK_EVENTS: Final = 4096  # how many events are read and then matched against all subscriptions at once


@final
@dataclass(slots=True)
class Search:
    """A search for a subscription's first matching change after its offset."""

    subscription: Subscription
    offset: Place  # the last change that was read
    first_revision: int  # where it resumes: just after `offset`, or later if nothing for it lies in between
    first_row: bytes  # the first event of `first_revision`, or a later one if `offset` lies within that revision
    low: bytes  # the subscription reads the keys [low, high)
    high: bytes | None  # None if the range has no end
    found_row: bytes | None = None  # the event row of the change, once it has been found

    @staticmethod
    def of(subscription: Subscription, offset: Place, first_revision: int) -> Search:
        first_row = max(row_after(offset), schema.event_row(first_revision, 0))
        low, high = range_bounds(subscription.key, subscription.range_end)
        return Search(subscription, offset, first_revision, first_row, low, high)


class _Event(NamedTuple):
    key: bytes
    row: bytes
    kind: Change.Kind.ValueType
    is_reclaimed: bool  # whether the cluster itself deleted the key, to free space


@final
class _EventFilter:
    """Tells which events of its keys a subscription has yet to receive."""

    def __init__(self, store: MvccStore, search: Search) -> None:
        self._store = store
        self._search = search
        self._topic_pattern = pattern_of(search.subscription)  # None for a subscription to plain keys
        self._history_start = store.horizon.highest(search.low, search.high)

    def would_receive(self, event: _Event) -> bool:
        if event.row < self._search.first_row:
            return False
        if event.is_reclaimed and self._topic_pattern is not None:
            return False  # subscriptions to topics skip the deletions that only free space
        if self._search.subscription.kind not in (Change.ANY, event.kind):
            return False
        return is_wanted(self._topic_pattern, event.key) and not self._is_dropped_by_limit(event)

    def _is_dropped_by_limit(self, event: _Event) -> bool:
        """Whether the event lies within the history, but the limits of its topic have pruned it."""
        revision, _ = schema.split_event(event.row)
        first_kept_by_limits = self._store.pruned.at(event.key)
        return self._history_start <= revision < first_kept_by_limits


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


async def last_wanted(store: MvccStore, search: Search, end_revision: int) -> Place | None:
    """Return the subscription's last unread change before `end_revision`, or None if the history has none."""
    event_filter = _EventFilter(store, search)
    first_row = max(search.first_row, schema.event_from(store.horizon.highest(search.low, search.high)))
    end_row = schema.event_from(end_revision)
    pages = events_of(store, search.low, search.high, first_row, end_row, backwards=True, list_events=1)
    async with aclosing(pages):
        async for events in pages:
            records = Records(store)
            for row, event in events:
                if event_filter.would_receive(_describe(records, row, event)):
                    revision, sub = schema.split_event(row)
                    return Place(revision=revision, sub=sub)
    return None


def _describe(records: Records, row: bytes, event: bytes) -> _Event:
    kind = Change.DELETE if is_delete(event) else Change.PUT
    return _Event(event_key(event), row, kind, is_reclaimed(records, row, event))


async def _read_chunk(
    store: MvccStore, begin: bytes, end: bytes, count: int, budget: Budget
) -> tuple[list[_Event], bytes]:
    """Return the next events in key order, and the row at which to continue."""
    events: list[_Event] = []
    async for rows in walk(store.scan, begin, end, budget, min(count, ROWS)):
        records = Records(store)
        events += [_describe(records, row, event) for row, event in rows]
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

    event_filter = _EventFilter(store, search)
    earliest_row: bytes | None = None
    for event in candidates:
        is_earlier = earliest_row is None or event.row < earliest_row
        if is_earlier and event_filter.would_receive(event):
            earliest_row = event.row
    return earliest_row


def _events_of_keys(events: list[_Event], low: bytes, high: bytes | None) -> list[_Event]:
    """Return the events of the keys [low, high). The tuple (key,) sorts before every event of that key."""
    first = bisect_left(events, (low,))
    end = len(events) if high is None else bisect_left(events, (high,), first)
    return events[first:end]


def may_hide_unread(store: MvccStore, search: Search) -> bool:
    """Whether pruning may have removed an earlier, unread change of the key that the search found.

    The change that was found must lie in the oldest revision of the history. For example, a key was put at the
    revisions 7 and 10, and the history begins at 10. The put at 7 is gone, but the key's version shows that it existed.
    """
    if search.found_row is None:
        return False
    event = store.get(search.found_row)
    if event is None:
        return True  # the change itself has been pruned since the search
    if is_delete(event):
        return False  # a deletion has no version that could reveal an earlier change

    kv = KeyValue.FromString(event_kv(event))
    if kv.version == 2:  # the only earlier change is the key's creation, whose revision is known
        return kv.create_revision > search.offset.revision
    # A key at version 1 has no earlier change. Above version 2, the revisions of the earlier changes are unknown, so
    # any of them may be unread.
    return kv.version > 2
