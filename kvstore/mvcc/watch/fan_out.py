"""FanOut: sends newly applied events to the watchers that are up to date (*synced*). It never waits.

Watchers of the same key range form a `Group`. Those that also have the same options (`variant`) share their responses,
so a thousand watchers of one prefix cost one encoding.

A watcher is marked as unsynced instead, and catches up later, if its stream has too many bytes queued, if the batch has
already caused `deliveries_max` responses, or if the member's memory for responses is exhausted.
"""

from typing import final

from kvstore.common.memory_budget import SMALL_BYTES
from kvstore.mvcc.events import RevisionEvents
from kvstore.mvcc.watch import encoding as wire
from kvstore.mvcc.watch.index import Group
from kvstore.mvcc.watch.limits import WatchLimits
from kvstore.mvcc.watch.registry import WatcherRegistry
from kvstore.mvcc.watch.responses import EventResponses
from kvstore.mvcc.watch.watcher import StreamState, Watcher


@final
class FanOut:
    def __init__(self, registry: WatcherRegistry, limits: WatchLimits) -> None:
        self._registry = registry
        self._store = registry.store
        self._limits = limits
        self.sent_events = 0  # the total over all watchers
        self.batch_deliveries = 0  # the number of queued responses; the caller resets it for each applied batch
        self._unflushed_streams: dict[StreamState, None] = {}  # an ordered set
        self._unflushed_bytes = 0  # the size of their large responses, which the memory budget does not count yet

    def send(self, batch: list[RevisionEvents]) -> None:
        for group, revisions in self._events_by_group(batch).items():
            self._queue_for_group(group, revisions)
        for stream in self._unflushed_streams:
            stream.flush()
        self._unflushed_streams = {}
        self._unflushed_bytes = 0

    def _events_by_group(self, batch: list[RevisionEvents]) -> dict[Group[Watcher], list[RevisionEvents]]:
        """Return the part of the batch that concerns each group."""
        by_group: dict[Group[Watcher], list[RevisionEvents]] = {}
        for revision_events in batch:
            for event in revision_events.events:
                for group in self._registry.index.find(event.key):
                    revisions = by_group.setdefault(group, [])
                    if not revisions or revisions[-1].revision != revision_events.revision:
                        revisions.append(RevisionEvents(revision_events.revision, []))
                    revisions[-1].events.append(event)
        return by_group

    def _queue_for_group(self, group: Group[Watcher], batch: list[RevisionEvents]) -> None:
        first_revision = batch[0].revision
        shared: dict[int, EventResponses] = {}  # by variant
        for watcher in list(group.watchers):
            if watcher.next_revision > first_revision:  # it needs only a part of the batch, so it cannot share
                requested = [events for events in batch if events.revision >= watcher.next_revision]
                responses = self._encode(requested, watcher.variant)
            else:
                if watcher.variant not in shared:
                    shared[watcher.variant] = self._encode(batch, watcher.variant)
                responses = shared[watcher.variant]

            if not responses.messages:
                continue  # its filters exclude all of these events
            if not self._try_queue(watcher, responses):
                self._registry.mark_unsynced(watcher, max(first_revision, watcher.next_revision))

    def _encode(self, batch: list[RevisionEvents], variant: int) -> EventResponses:
        encoded = wire.encode_revisions(self._store, batch, variant)
        return EventResponses(encoded, variant, self._limits, self._registry.header)

    def _try_queue(self, watcher: Watcher, responses: EventResponses) -> bool:
        """Queue the responses on the watcher's stream. Returns False if a limit forbids that."""
        if watcher.stream.is_over_budget or self.batch_deliveries >= self._limits.deliveries_max:
            return False

        messages = responses.messages
        size = len(messages[0]) if len(messages) == 1 else sum(map(len, messages))  # one message is the usual case
        if size > SMALL_BYTES:
            memory_budget = self._store.responses
            if not memory_budget.has_room(self._unflushed_bytes + size):
                return False
            self._unflushed_bytes += size

        self.batch_deliveries += len(messages)
        self.sent_events += responses.event_count
        self._unflushed_streams[watcher.stream] = None
        watcher.stream.queue(watcher, messages)
        return True
