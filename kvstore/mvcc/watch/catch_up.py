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
# The memory limit for all paused searches together. A search is paused between two slices of its watcher.
SEARCHES_BYTES_MAX: Final = 64 << 20

Slice = tuple[list[wire.Encoded], int]  # the events by revision, and the last revision that was searched

_revision = attrgetter("revision")


class UnsyncedWatcher(Protocol):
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

    def add(self, revision_events: RevisionEvents) -> None:
        if revision_events.stored:  # a big delete, whose events are only in the store
            self.clear(revision_events.revision)
            return
        self._recent.append(revision_events)
        self._recent_bytes += _size_of(revision_events)
        self._recent_events += len(revision_events.events)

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

    def read(self, watcher: UnsyncedWatcher, up_to: int) -> Slice:
        """Return the watcher's next slice of events, and the last revision that it covers (at most `up_to`)."""
        low, high = watcher.bounds
        encoded: list[wire.Encoded] = []
        size = 0
        for position in range(bisect_left(self._recent, watcher.next_revision, key=_revision), len(self._recent)):
            revision_events = self._recent[position]
            matching = [event for event in revision_events.events if contains(low, high, event.key)]
            if not matching:
                continue
            if revision_events.revision <= self._store.compact_revision:  # prev_kv is compacted, so leave it out
                matching = [AppliedEvent(event.key, event.event, event.is_delete, prev=None) for event in matching]
            events = wire.encode_events(self._store, revision_events.revision, matching, watcher.variant)
            if not events:
                continue

            if size >= self._limits.catch_up_bytes:
                last_revision, _ = encoded[-1]
                return encoded, last_revision
            encoded.append((revision_events.revision, events))
            size += sum(map(len, events))
        return encoded, up_to


@final
class StoredEvents:
    """Reads older events from the store, and caches the slices for other watchers that lack the same events."""

    def __init__(self, store: MvccStore, limits: WatchLimits) -> None:
        self._store = store
        self._limits = limits
        self._cached_slices: dict[object, Slice] = {}
        self._paused_searches: dict[UnsyncedWatcher, EventSearch] = {}
        self._paused_searches_bytes = 0

    def _resume_or_begin_search(self, watcher: UnsyncedWatcher, up_to: int) -> EventSearch:
        """Return the search that the watcher's last slice has left unfinished, or a new one that ends at `up_to`."""
        search = self._paused_searches.get(watcher)
        self.drop_search(watcher)
        if search is not None and search.first_revision == watcher.next_revision:
            return search
        low, high = watcher.bounds
        return EventSearch(low, high, schema.event_from(watcher.next_revision), schema.event_from(up_to + 1))

    def _pause_search(self, watcher: UnsyncedWatcher, search: EventSearch) -> None:
        if not watcher.removed and self._paused_searches_bytes + search.size <= SEARCHES_BYTES_MAX:
            self._paused_searches[watcher] = search
            self._paused_searches_bytes += search.size

    def drop_search(self, watcher: UnsyncedWatcher) -> None:
        if watcher in self._paused_searches:
            self._paused_searches_bytes -= self._paused_searches.pop(watcher).size

    def clear(self) -> None:
        self._cached_slices.clear()
        self._paused_searches.clear()
        self._paused_searches_bytes = 0

    async def read(self, watcher: UnsyncedWatcher, up_to: int, meter: Meter) -> Slice:
        """Like RecentEvents.read. Slices are cached, so many clients that reconnect together cause only one read."""
        store = self._store
        # A compaction removes previous values and an erasure removes values, so either outdates the cached slices.
        cache_key = (watcher.bounds, watcher.next_revision, watcher.variant, store.compact_revision, store.erased)
        cached = self._cached_slices.get(cache_key)
        if cached is not None:
            return cached

        encoded, last_revision = await self._read_stored(watcher, up_to, meter)
        size = sum([sum(map(len, events)) for _, events in encoded])
        if size <= 2 * self._limits.catch_up_bytes:  # a slice with a big delete is too large to cache
            if len(self._cached_slices) >= SLICES_MAX:
                oldest = next(iter(self._cached_slices))
                del self._cached_slices[oldest]
            self._cached_slices[cache_key] = (encoded, last_revision)
        return encoded, last_revision

    async def _read_stored(self, watcher: UnsyncedWatcher, up_to: int, meter: Meter) -> Slice:
        """Read and encode a slice. This pauses now and then, since a single revision may be large."""
        # The view keeps the events readable even if they are pruned during the search.
        with self._store.view() as view:
            revisions, last_revision = await self._search_slice(view, watcher, up_to, meter)

        budget = self._store.budget()
        encoded: list[wire.Encoded] = []
        # With prev_kv, encode one event at a time, because each previous value may be large.
        step = 1 if watcher.variant & PREV_KV else CHUNK
        prev_bytes = 0

        for revision_events in revisions:
            events: list[bytes] = []  # filled by the loop below
            encoded.append((revision_events.revision, events))
            for position in range(0, len(revision_events.events), step):
                chunk = revision_events.events[position : position + step]
                if watcher.variant & PREV_KV:
                    event = self._with_prev(revision_events.events[position], revision_events.revision)
                    chunk = [event]
                    if event.prev is not None:
                        meter.keep([event.prev])
                        prev_bytes += len(event.prev)
                events += wire.encode_events(self._store, revision_events.revision, chunk, watcher.variant)
                await budget.pause_if_spent()
            if prev_bytes >= self._limits.catch_up_bytes:
                return encoded, revision_events.revision
        return encoded, last_revision

    async def _search_slice(
        self, view: ReadView, watcher: UnsyncedWatcher, up_to: int, meter: Meter
    ) -> tuple[list[RevisionEvents], int]:
        """Return a slice of whole revisions, and the last revision that it covers.

        The slice ends when the search is done, when the slice has enough bytes, or when the search has scanned enough
        revisions. In the last two cases the search is paused, so that the next slice need not build its index again.
        """
        search = self._resume_or_begin_search(watcher, up_to)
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
                self._pause_search(watcher, search)
                break

            # The store's iterators have bounds, and so cross no tombstones of other ranges. Use the view only if a
            # snapshot or pruning has changed the store's history meanwhile.
            store_has_same_events = self._store.engine is view.engine and self._store.pruned is view.pruned
            events = search.step(self._store if store_has_same_events else view)
            for position, (row, event) in enumerate(events):
                event_revision, _ = schema.split_event(row)
                if not revisions or revisions[-1].revision != event_revision:
                    if size >= self._limits.catch_up_bytes:
                        search.put_back(events[position:])  # the slice is full, so these begin the next one
                        self._pause_search(watcher, search)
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


def _size_of(revision_events: RevisionEvents) -> int:
    size = 0
    for event in revision_events.events:
        size += len(event.event)
        if event.prev is not None:
            size += len(event.prev)
    return size
