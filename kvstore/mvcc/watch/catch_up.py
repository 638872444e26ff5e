"""Supplies missed events to unsynced watchers: recent events from memory, and older ones from the store.

A watcher is *unsynced* while it is behind the store. It catches up in *slices*: runs of whole revisions with about
`catch_up_bytes` of events. A slice is a list of (revision, encoded events), and comes with the last revision that was
searched for it, which need not have a matching event.
"""

from bisect import bisect_left
from operator import attrgetter
from typing import Final, Protocol, final

from kvstore.common.key_ranges import contains
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.mvcc.events import AppliedEvent, RevisionEvents, prev_kv
from kvstore.mvcc.reads.meter import Meter
from kvstore.mvcc.reads.search import EventSearch
from kvstore.mvcc.store import MvccStore, ReadView
from kvstore.mvcc.watch import encoding as wire
from kvstore.mvcc.watch.encoding import PREV_KV
from kvstore.mvcc.watch.limits import WatchLimits
from kvstore.pb.kv_pb2 import KeyValue

CHUNK: Final = 256  # events encoded at once
SLICES_MAX: Final = 16  # how many slices of events are cached for other watchers; 16 MB at most
SEARCHES_BYTES_MAX: Final = 64 << 20  # the memory of all searches that wait for their watcher's next slice

_revision = attrgetter("revision")


class Position(Protocol):
    """The fields of a watcher that determine which events it still needs."""

    next_revision: int
    removed: bool
    variant: int  # the bits of the options that affect how its events are encoded, such as PREV_KV

    @property
    def bounds(self) -> tuple[bytes, bytes | None]: ...


@final
class RecentEvents:
    """An in-memory buffer of all events of the most recent revisions."""

    def __init__(self, store: MvccStore, limits: WatchLimits) -> None:
        self._store = store
        self._limits = limits
        self.first_revision = store.current_revision + 1  # every revision from here on is in `_recent`
        self._recent: list[RevisionEvents] = []
        self._recent_bytes = 0
        self._recent_events = 0

    def add(self, item: RevisionEvents) -> None:
        if item.stored:  # a big delete, whose events are only in the store
            self.clear(item.revision)
            return
        self._recent.append(item)
        self._recent_bytes += _size_of(item)
        self._recent_events += len(item.events)

    def trim(self) -> None:
        """Drop the oldest revisions until the buffer is within its limits."""
        limits = self._limits
        dropped = 0
        while self._recent_bytes > limits.recent_bytes_max or self._recent_events > limits.recent_events_max:
            self._recent_bytes -= _size_of(self._recent[dropped])
            self._recent_events -= len(self._recent[dropped].events)
            self.first_revision = self._recent[dropped].revision + 1
            dropped += 1
        del self._recent[:dropped]

    def clear(self, revision: int) -> None:
        """Drop all events. Everything up to `revision` must now be read from the store."""
        self._recent.clear()
        self._recent_bytes = 0
        self._recent_events = 0
        self.first_revision = revision + 1

    def read(self, watcher: Position, revision: int) -> tuple[list[wire.Encoded], int]:
        """Return the watcher's next slice of events, and the last revision that it covers (at most `revision`)."""
        low, high = watcher.bounds
        encoded: list[wire.Encoded] = []
        size = 0
        for at in range(bisect_left(self._recent, watcher.next_revision, key=_revision), len(self._recent)):
            item = self._recent[at]
            matching = [event for event in item.events if contains(low, high, event.key)]
            if not matching:
                continue
            if item.revision <= self._store.compact_revision:  # prev_kv is compacted, so leave it out
                matching = [AppliedEvent(event.key, event.event, event.is_delete, prev=None) for event in matching]
            events = wire.encode_events(self._store, item.revision, matching, watcher.variant)
            if not events:
                continue

            if size >= self._limits.catch_up_bytes:
                last_revision, _ = encoded[-1]
                return encoded, last_revision
            encoded.append((item.revision, events))
            size += sum(map(len, events))
        return encoded, revision


@final
class StoredEvents:
    """Reads older events from the store, and caches the slices for other watchers that lack the same events."""

    def __init__(self, store: MvccStore, limits: WatchLimits) -> None:
        self._store = store
        self._limits = limits
        self._slices: dict[object, tuple[list[wire.Encoded], int]] = {}
        self._searches: dict[Position, EventSearch] = {}
        self._searches_bytes = 0

    def _take_search(self, watcher: Position, revision: int) -> EventSearch:
        """Return the search that the watcher's last slice has left unfinished, or a new one up to `revision`."""
        search = self._searches.get(watcher)
        self.drop_search(watcher)
        if search is not None and search.first_revision == watcher.next_revision:
            return search
        low, high = watcher.bounds
        return EventSearch(low, high, schema.event_from(watcher.next_revision), schema.event_from(revision + 1))

    def _keep_search(self, watcher: Position, search: EventSearch) -> None:
        if not watcher.removed and self._searches_bytes + search.size <= SEARCHES_BYTES_MAX:
            self._searches[watcher] = search
            self._searches_bytes += search.size

    def drop_search(self, watcher: Position) -> None:
        if watcher in self._searches:
            self._searches_bytes -= self._searches.pop(watcher).size

    def clear(self) -> None:
        self._slices.clear()
        self._searches.clear()
        self._searches_bytes = 0

    async def read(self, watcher: Position, revision: int, meter: Meter) -> tuple[list[wire.Encoded], int]:
        """Like RecentEvents.read. Slices are cached, so many clients that reconnect together cause only one read."""
        store = self._store
        # A compaction removes previous values and an erasure removes values, so either outdates the cached slices.
        cache_key = (watcher.bounds, watcher.next_revision, watcher.variant, store.compact_revision, store.erased)
        cached = self._slices.get(cache_key)
        if cached is not None:
            return cached

        encoded, last_revision = await self._read_stored(watcher, revision, meter)
        size = sum([sum(map(len, events)) for _, events in encoded])
        if size <= 2 * self._limits.catch_up_bytes:  # a slice with a big delete is too large to cache
            if len(self._slices) >= SLICES_MAX:
                oldest = next(iter(self._slices))
                del self._slices[oldest]
            self._slices[cache_key] = (encoded, last_revision)
        return encoded, last_revision

    async def _read_stored(self, watcher: Position, revision: int, meter: Meter) -> tuple[list[wire.Encoded], int]:
        """Read and encode events in time slices, since a single revision may be large."""
        with self._store.view() as view:  # so that pruning removes no event during the search
            revisions, last_revision = await self._find(view, watcher, revision, meter)

        budget = self._store.budget()
        encoded: list[wire.Encoded] = []
        # With prev_kv, encode one event at a time, because each previous value may be large.
        step = 1 if watcher.variant & PREV_KV else CHUNK
        prev_bytes = 0

        for item in revisions:
            events: list[bytes] = []  # filled by the loop below
            encoded.append((item.revision, events))
            for at in range(0, len(item.events), step):
                chunk = item.events[at : at + step]
                if watcher.variant & PREV_KV:
                    event = self._with_prev(item.events[at], item.revision)
                    chunk = [event]
                    if event.prev is not None:
                        meter.keep([event.prev])
                        prev_bytes += len(event.prev)
                events += wire.encode_events(self._store, item.revision, chunk, watcher.variant)
                await budget.pause_if_spent()
            if prev_bytes >= self._limits.catch_up_bytes:
                return encoded, item.revision
        return encoded, last_revision

    async def _find(
        self, view: ReadView, watcher: Position, revision: int, meter: Meter
    ) -> tuple[list[RevisionEvents], int]:
        """Return a slice of whole revisions, and the last revision that it covers."""
        search = self._take_search(watcher, revision)
        slice_end = watcher.next_revision + self._limits.catch_up_revisions
        revisions: list[RevisionEvents] = []
        size = 0
        budget = view.budget()

        while not search.done:
            # A search without an index reads the events of all keys, so it stops after `catch_up_revisions`, however
            # few of them matched.
            is_between_revisions = not revisions or revisions[-1].revision < search.first_revision
            has_scanned_enough = search.first_revision >= slice_end and not search.uses_index
            if is_between_revisions and has_scanned_enough:
                self._keep_search(watcher, search)
                break

            # The store's iterators have bounds, and so cross no tombstones of other ranges. Use the view only if a
            # snapshot or pruning has changed the store's history meanwhile.
            store_has_same_events = self._store.engine is view.engine and self._store.pruned is view.pruned
            events = search.step(self._store if store_has_same_events else view)
            for at, (row, event) in enumerate(events):
                event_revision, _ = schema.split_event(row)
                if not revisions or revisions[-1].revision != event_revision:
                    if size >= self._limits.catch_up_bytes:
                        search.put_back(events[at:])  # the slice is full, so the next one begins with these events
                        self._keep_search(watcher, search)
                        return revisions, event_revision - 1
                    revisions.append(RevisionEvents(event_revision, []))
                meter.keep([event])
                revisions[-1].events.append(AppliedEvent(event_key(event), event, is_delete(event), prev=None))
                size += len(event)
            await budget.pause_if_spent()
        return revisions, search.first_revision - 1

    def _with_prev(self, event: AppliedEvent, revision: int) -> AppliedEvent:
        # A create event has no previous value, even if the same txn deleted the key first (etcd's IsCreateEvent).
        if not event.is_delete and KeyValue.FromString(event_kv(event.event)).create_revision == revision:
            return event
        return AppliedEvent(event.key, event.event, event.is_delete, prev_kv(self._store, event.key, revision))


def _size_of(item: RevisionEvents) -> int:
    size = 0
    for event in item.events:
        size += len(event.event)
        if event.prev is not None:
            size += len(event.prev)
    return size
