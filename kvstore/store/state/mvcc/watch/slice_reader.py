"""SliceReader: reads one slice of a watcher's missed events from the store. Call `collect`, and then `encode`.

A slice is a run of whole revisions. It ends at the first of these points:

    the search is done
    the events, or their previous values, have reached `catch_up_bytes`
    the search has scanned the events of all keys for `catch_up_revisions`, however few of them matched

A single revision may be large. So both steps let the event loop run now and then (`budget`), and reserve memory for all
that they read (`meter.keep`), which raises KvError if there is no room.
"""

from bisect import bisect_left
from typing import Final, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import decoded, event_kv
from kvstore.store.state.mvcc.engine_reader import EngineReader
from kvstore.store.state.mvcc.events import prev_kv
from kvstore.store.state.mvcc.reads.meter import Meter
from kvstore.store.state.mvcc.reads.search import EventSearch, StoredEvent
from kvstore.store.state.mvcc.scans import CHUNK_BYTES, Scan
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.view import ReadView
from kvstore.store.state.mvcc.watch import encoding as wire
from kvstore.store.state.mvcc.watch.limits import WatchLimits
from kvstore.store.state.mvcc.watch.watcher import Watcher

_CHUNK: Final = 256  # events encoded at once


@final
class SliceReader:
    def __init__(self, store: MvccStore, limits: WatchLimits, watcher: Watcher, meter: Meter) -> None:
        self._store = store
        self._limits = limits
        self._meter = meter
        self._variant = watcher.variant  # the bits of the watcher's options
        self._version_rows = schema.version_rows(*watcher.bounds)
        self._versions: Scan | None = None  # shared by the lookups of previous values between two pauses
        self._scan_end_revision = watcher.next_revision + limits.catch_up_revisions
        self._revisions: list[tuple[int, list[bytes]]] = []  # each revision with its events
        self._newest_revision = 0  # the last of those
        self._event_bytes = 0
        self._prev_bytes = 0

    async def collect(self, view: ReadView, search: EventSearch) -> int:
        """Take the slice's events from the search, and return the last revision that they cover."""
        budget = view.budget()
        while not search.done and not self._has_scanned_enough(search):
            surplus = self._add_until_full(search.step(self._fastest_reader(view)))
            if surplus:
                search.put_back(surplus)  # they begin the next slice
                break
            await budget.pause_if_spent()
        next_revision = search.first_revision
        return next_revision - 1

    def _has_scanned_enough(self, search: EventSearch) -> bool:
        next_revision = search.first_revision
        if search.uses_index or next_revision < self._scan_end_revision:
            return False
        # The slice cannot end in the middle of a revision.
        return self._newest_revision < next_revision

    def _fastest_reader(self, view: ReadView) -> EngineReader:
        """Prefer the store, which scans faster than a view, unless a snapshot or pruning has changed its history."""
        if self._store.engine is view.engine and self._store.pruned is view.pruned:
            return self._store
        return view

    def _add_until_full(self, rows: list[StoredEvent]) -> list[StoredEvent]:
        """Add rows of events to the slice, and return those that do not fit."""
        taken = 0
        while taken < len(rows):
            revision, _ = schema.split_event(rows[taken][0])
            if revision != self._newest_revision:
                if self._event_bytes >= self._limits.catch_up_bytes:
                    break
                self._revisions.append((revision, []))
                self._newest_revision = revision
            end = bisect_left(rows, (schema.event_from(revision + 1),), taken)
            events = [event for _, event in rows[taken:end]]
            self._revisions[-1][1].extend(events)
            self._event_bytes += sum(map(len, events))
            taken = end
        self._meter.keep([event for _, event in rows[:taken]])
        return rows[taken:]

    async def encode(self, last_revision: int) -> wire.Slice:
        """Return the collected events as a slice. It ends before `last_revision` if previous values fill it."""
        budget = self._store.budget()
        encoded: list[wire.Encoded] = []
        for revision, events in self._revisions:
            fields: list[bytes] = []
            start = 0
            while chunk := events[start : start + _CHUNK]:
                changes = self._first_changes(chunk, revision, budget)
                fields += wire.encode_events(self._store, revision, changes, self._variant)
                start += len(changes)
                if budget.spent():
                    self._versions = None  # the store may change during the pause
                    await budget.pause()
            encoded.append((revision, fields))
            if self._prev_bytes >= self._limits.catch_up_bytes:
                return wire.Slice(encoded, revision)
        return wire.Slice(encoded, last_revision)

    def _first_changes(self, events: list[bytes], revision: int, budget: Budget) -> list[wire.Change]:
        """Return the first events with any previous values: at least one, and no more than fit into a step."""
        if not self._variant & wire.PREV_KV:
            return [(event, None) for event in events]
        changes: list[wire.Change] = []
        prev_bytes_max = self._prev_bytes + CHUNK_BYTES
        for event, kv in zip(events, decoded(map(event_kv, events)), strict=True):
            # A create event has no previous value, even if the same txn deleted the key first (etcd's IsCreateEvent).
            if kv.create_revision == revision:
                changes.append((event, None))
                continue
            self._versions = self._versions or self._store.scan(*self._version_rows)
            prev = prev_kv(self._store, kv.key, revision, self._versions)
            if prev is not None:
                self._meter.keep([prev])
                self._prev_bytes += len(prev)
            changes.append((event, prev))
            if self._prev_bytes >= prev_bytes_max or budget.spent():
                break
        return changes
