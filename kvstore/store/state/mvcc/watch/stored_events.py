"""StoredEvents: serves watchers that are far behind from the store, one slice of revisions at a time.

Three caches avoid repeated work:

    slices      many clients that reconnect together lack the same events, and cause only one read
    large       one slice that is too large for those, such as a big delete, is kept while a watcher still needs it
    searches    a watcher's unfinished search is saved, so that its next slice need not prepare the search again
"""

from collections.abc import Iterable
from typing import Final, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.reads.meter import Meter
from kvstore.store.state.mvcc.reads.search import EventSearch
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.watch.encoding import Slice
from kvstore.store.state.mvcc.watch.limits import WatchLimits
from kvstore.store.state.mvcc.watch.slice_reader import SliceReader
from kvstore.store.state.mvcc.watch.watcher import Watcher

SLICES_MAX: Final = 16  # how many slices of events are cached for other watchers; 16 MB at most
SEARCHES_BYTES_MAX: Final = 64 << 20  # the memory limit for all saved searches together


@final
class StoredEvents:
    def __init__(self, store: MvccStore, limits: WatchLimits) -> None:
        self._store = store
        self._limits = limits
        self._cached_slices: dict[object, Slice] = {}
        self._large_slices: dict[object, Slice] = {}  # at most one
        self._saved_searches: dict[Watcher, EventSearch] = {}
        self._saved_searches_bytes = 0

    async def read(self, watcher: Watcher, up_to: int, meter: Meter) -> Slice:
        """Return the watcher's next slice, up to the revision `up_to`. Only a read of the store charges `meter`."""
        cache_key = self.cache_key(watcher)
        cached = self._cached_slices.get(cache_key) or self._large_slices.get(cache_key)
        if cached is not None:
            return cached

        missed = await self._read_from_store(watcher, up_to, meter)
        if missed.size > 2 * self._limits.catch_up_bytes:
            self._large_slices = {cache_key: missed}
            return missed
        if len(self._cached_slices) >= SLICES_MAX:
            oldest = next(iter(self._cached_slices))
            del self._cached_slices[oldest]
        self._cached_slices[cache_key] = missed
        return missed

    def cache_key(self, watcher: Watcher) -> object:
        """Return a value that is equal for all watchers whose next slice is the same."""
        store = self._store
        # Pruning removes previous values, as may a compaction, and an erasure removes values.
        removals = (store.compact_revision, store.pruned, store.erased)
        return (watcher.bounds, watcher.next_revision, watcher.variant, removals)

    def drop_large_slice_unless_needed(self, watchers: Iterable[Watcher]) -> None:
        if self._large_slices and self._large_slices.keys().isdisjoint(map(self.cache_key, watchers)):
            self._large_slices = {}

    async def _read_from_store(self, watcher: Watcher, up_to: int, meter: Meter) -> Slice:
        reader = SliceReader(self._store, self._limits, watcher, meter)
        # The view keeps the events readable even if they are pruned during the search.
        with self._store.view() as view:
            search = self._resume_or_begin_search(watcher, up_to)
            last_revision = await reader.collect(view, search)
            if not search.done:
                self._save_search(watcher, search)
        return await reader.encode(last_revision)

    def _resume_or_begin_search(self, watcher: Watcher, up_to: int) -> EventSearch:
        """Return the search that the watcher's last slice has left unfinished, or a new one that ends at `up_to`."""
        search = self._saved_searches.get(watcher)
        self.drop_search(watcher)
        if search is not None and search.first_revision == watcher.next_revision:
            return search
        low, high = watcher.bounds
        return EventSearch(low, high, schema.event_from(watcher.next_revision), schema.event_from(up_to + 1))

    def _save_search(self, watcher: Watcher, search: EventSearch) -> None:
        if not watcher.removed and self._saved_searches_bytes + search.size <= SEARCHES_BYTES_MAX:
            self._saved_searches[watcher] = search
            self._saved_searches_bytes += search.size

    def drop_search(self, watcher: Watcher) -> None:
        if watcher in self._saved_searches:
            self._saved_searches_bytes -= self._saved_searches.pop(watcher).size

    def clear(self) -> None:
        self._cached_slices.clear()
        self._large_slices = {}
        self._saved_searches.clear()
        self._saved_searches_bytes = 0
