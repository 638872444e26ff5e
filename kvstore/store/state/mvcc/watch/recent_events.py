"""Keeps the newest events in memory, so that a watcher that is slightly behind catches up without reading the store.

For example, the buffer has the revisions 90 to 100. A watcher that needs 95 reads them here, in slices of whole
revisions with about `catch_up_bytes` of events. A watcher that needs 80 must read the store.
"""

from bisect import bisect_left
from operator import attrgetter
from typing import final

from kvstore.common.key_ranges import contains
from kvstore.store.state.mvcc.events import AppliedEvent, RevisionEvents, has_prev_state
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.watch import encoding as wire
from kvstore.store.state.mvcc.watch.limits import WatchLimits
from kvstore.store.state.mvcc.watch.watcher import Watcher

_revision = attrgetter("revision")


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

    def read(self, watcher: Watcher, up_to: int) -> wire.Slice:
        """Return the watcher's next slice of events. `up_to` is the buffer's newest revision."""
        low, high = watcher.bounds
        encoded: list[wire.Encoded] = []
        size = 0
        for position in range(bisect_left(self._recent, watcher.next_revision, key=_revision), len(self._recent)):
            revision_events = self._recent[position]
            matching = [change for change in revision_events.events if contains(low, high, change.key)]
            if not matching:
                continue
            revision = revision_events.revision
            changes = [self._as_stored(change, revision) for change in matching]
            events = wire.encode_events(self._store, revision, changes, watcher.variant)
            if not events:
                continue

            if size >= self._limits.catch_up_bytes:
                last_revision, _ = encoded[-1]
                return wire.Slice(encoded, last_revision)
            encoded.append((revision, events))
            size += sum(map(len, events))
        return wire.Slice(encoded, up_to)

    def _as_stored(self, change: AppliedEvent, revision: int) -> wire.Change:
        """Leave out a previous value that the store has lost, since all members must respond alike."""
        return change.event, change.prev if has_prev_state(self._store, change.key, revision) else None


def _size_of(revision_events: RevisionEvents) -> int:
    size = 0
    for change in revision_events.events:
        size += len(change.event)
        if change.prev is not None:
            size += len(change.prev)
    return size
