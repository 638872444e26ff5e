"""SliceReader: reads one slice of a watcher's missed events from the store. Call `collect`, and then `encode`.

A slice is a run of whole revisions. It ends at the first of these points:

    the search is done
    the events, or their previous values, have reached `catch_up_bytes`
    the search has scanned the events of all keys for `catch_up_revisions`, however few of them matched

A single revision may be large. So both steps let the event loop run now and then (`budget`), and reserve memory for all
that they read (`meter.keep`), which raises KvError if there is no room.
"""

from typing import Final, final

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.store.state.mvcc.engine_reader import EngineReader
from kvstore.store.state.mvcc.events import AppliedEvent, RevisionEvents, prev_kv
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
        self._revisions: list[RevisionEvents] = []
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
        return not self._revisions or self._revisions[-1].revision < next_revision

    def _fastest_reader(self, view: ReadView) -> EngineReader:
        """Prefer the store, which scans faster than a view, unless a snapshot or pruning has changed its history."""
        if self._store.engine is view.engine and self._store.pruned is view.pruned:
            return self._store
        return view

    def _add_until_full(self, rows: list[StoredEvent]) -> list[StoredEvent]:
        """Add rows of events to the slice, and return those that do not fit."""
        taken: list[bytes] = []
        row_prefix = b""  # what the rows of the current revision share
        changes: list[AppliedEvent] = []
        for row, event in rows:
            if row[: -schema.SUB_BYTES] != row_prefix:
                row_prefix = row[: -schema.SUB_BYTES]
                revision, _ = schema.split_event(row)
                if not self._revisions or self._revisions[-1].revision != revision:
                    if self._event_bytes >= self._limits.catch_up_bytes:
                        break
                    self._revisions.append(RevisionEvents(revision, []))
                changes = self._revisions[-1].events
            changes.append(AppliedEvent(event_key(event), event, is_delete(event), None))
            taken.append(event)
            self._event_bytes += len(event)
        self._meter.keep(taken)
        return rows[len(taken) :]

    async def encode(self, last_revision: int) -> wire.Slice:
        """Return the collected events as a slice. It ends before `last_revision` if previous values fill it."""
        budget = self._store.budget()
        encoded: list[wire.Encoded] = []
        for revision_events in self._revisions:
            revision = revision_events.revision
            changes = revision_events.events
            fields: list[bytes] = []
            start = 0
            while chunk := changes[start : start + _CHUNK]:
                if self._variant & wire.PREV_KV:
                    chunk = self._first_with_prevs(chunk, revision, budget)
                fields += wire.encode_events(self._store, revision, chunk, self._variant)
                start += len(chunk)
                if budget.spent():
                    self._versions = None  # the store may change during the pause
                    await budget.pause()
            encoded.append((revision, fields))
            if self._prev_bytes >= self._limits.catch_up_bytes:
                return wire.Slice(encoded, revision)
        return wire.Slice(encoded, last_revision)

    def _first_with_prevs(self, changes: list[AppliedEvent], revision: int, budget: Budget) -> list[AppliedEvent]:
        """Return the first changes with their previous values: at least one, and no more than fit into a step."""
        with_prevs: list[AppliedEvent] = []
        prev_bytes_max = self._prev_bytes + CHUNK_BYTES
        for change in changes:
            # A create event has no previous value, even if the same txn deleted the key first (etcd's IsCreateEvent).
            if not change.is_delete and KeyValue.FromString(event_kv(change.event)).create_revision == revision:
                with_prevs.append(change)
                continue
            self._versions = self._versions or self._store.scan(*self._version_rows)
            prev = prev_kv(self._store, change.key, revision, self._versions)
            if prev is not None:
                self._meter.keep([prev])
                self._prev_bytes += len(prev)
            with_prevs.append(AppliedEvent(change.key, change.event, change.is_delete, prev))
            if self._prev_bytes >= prev_bytes_max or budget.spent():
                break
        return with_prevs
