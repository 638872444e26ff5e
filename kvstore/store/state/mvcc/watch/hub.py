"""The watch hub: delivers every event to the watchers of its key, once and in order.

    apply --notify(batch)--> synced watchers: each gets its events of the batch in one response
                                 |  if its stream has too many bytes queued, the batch concerns too many watchers,
                                 |  or the member's memory for responses is exhausted
                                 v
    create in the past ----> unsynced watchers: they catch up in slices, from memory (the newest revisions)
                                 |              or from the store
                                 v
                             synced again, once nothing is missing

A watcher is synced if it has every event up to `hub.revision`. The hub serves the synced watchers, CatchUp serves the
others, and WatcherRegistry knows which is which. A slow client only delays itself; apply never waits.

Responses go to a sink, and the caller passes the time in: the hub knows neither connections nor a clock.
"""

from collections.abc import Callable
from typing import final

from kvstore.common.memory_budget import SMALL_BYTES
from kvstore.store.state.mvcc.events import RevisionEvents
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.watch import encoding as wire
from kvstore.store.state.mvcc.watch.catch_up import CatchUp
from kvstore.store.state.mvcc.watch.index import Group
from kvstore.store.state.mvcc.watch.limits import WatchLimits
from kvstore.store.state.mvcc.watch.recent_events import RecentEvents
from kvstore.store.state.mvcc.watch.registry import WatcherRegistry
from kvstore.store.state.mvcc.watch.stored_events import StoredEvents
from kvstore.store.state.mvcc.watch.stream import WatchStream
from kvstore.store.state.mvcc.watch.watcher import StreamState, Watcher, WatchSink


@final
class WatchHub:
    """All watches of a member."""

    def __init__(self, store: MvccStore, limits: WatchLimits, header: wire.Header) -> None:
        self.limits = limits
        self.store = store
        self.wake: Callable[[], None] = lambda: None  # the owner sets this to learn when `sync_unsynced` has work
        self.streams: dict[WatchStream, None] = {}  # an ordered set, so that simulations are deterministic

        self._recent_events = RecentEvents(store, limits)
        self._stored_events = StoredEvents(store, limits)
        self._registry = WatcherRegistry(store, header, self._stored_events, self._wake_owner)
        self._catch_up = CatchUp(self._registry, limits, self._recent_events, self._stored_events)
        self.starved = self._catch_up.starved  # the streams that wait for memory

        self._sent_events = 0  # the total over all synced watchers
        self._batch_deliveries = 0  # the number of responses that the current batch has caused
        self._unflushed_streams: dict[StreamState, None] = {}  # an ordered set
        self._unflushed_bytes = 0  # the size of their large responses, which the memory budget does not count yet

        self._next_report_at = 0.0  # no stream has a periodic progress report due before this time
        self._reported_compaction = store.compact_revision
        store.on_swap.append(self.reload)  # called when a snapshot replaces the state

    def _wake_owner(self) -> None:
        self.wake()

    @property
    def revision(self) -> int:
        return self._registry.revision

    @property
    def sent_events(self) -> int:
        return self._sent_events + self._catch_up.sent_events

    @property
    def watcher_count(self) -> int:
        return sum(len(stream.watchers) for stream in self.streams)

    @property
    def unsynced_count(self) -> int:
        return len(self._registry.unsynced)

    def open_stream(self, sink: WatchSink) -> WatchStream:
        stream = WatchStream(self, self._registry, sink)
        self.streams[stream] = None
        self._next_report_at = 0.0  # so that the next tick schedules the stream's first report
        return stream

    def remove_stream(self, stream: WatchStream) -> None:
        self.streams.pop(stream, None)
        self.starved.pop(stream.state, None)

    def notify(self, batch: list[RevisionEvents]) -> None:
        """Deliver the events of one applied batch, oldest first. Never blocks.

        `batch` is empty if there were no watchers when it was applied.
        """
        # If no events were collected, any watcher created after the batch was applied must read them from the store.
        if not batch or not self.streams:
            self.reload()
            return

        unsent: list[RevisionEvents] = []
        self._batch_deliveries = 0
        for revision_events in batch:
            assert revision_events.revision > self._registry.revision, (
                f"revision {revision_events.revision} after {self._registry.revision}"
            )
            if revision_events.stored:  # a big delete, whose events must be read from the store
                self._send_to_synced(unsent)
                unsent = []
                self._registry.mark_unsynced_if_needing(revision_events.revision, revision_events.revision)
            else:
                unsent.append(revision_events)
            self._registry.revision = revision_events.revision
            self._recent_events.add(revision_events)
        self._recent_events.trim()
        self._send_to_synced(unsent)

    def _send_to_synced(self, batch: list[RevisionEvents]) -> None:
        """Send new events to the synced watchers. Those with the same range and options share one encoding."""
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
        shared: dict[int, wire.EventResponses] = {}  # by variant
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

    def _encode(self, batch: list[RevisionEvents], variant: int) -> wire.EventResponses:
        encoded = wire.encode_revisions(self.store, batch, variant)
        return wire.EventResponses(encoded, variant, self.limits.response_bytes_max, self._registry.header)

    def _try_queue(self, watcher: Watcher, responses: wire.EventResponses) -> bool:
        """Queue the responses on the watcher's stream. Returns False if a limit forbids that."""
        if watcher.stream.is_over_budget or self._batch_deliveries >= self.limits.deliveries_max:
            return False

        messages = responses.messages
        size = len(messages[0]) if len(messages) == 1 else sum(map(len, messages))  # one message is the usual case
        if size > SMALL_BYTES:
            memory_budget = self.store.responses
            if not memory_budget.has_room(self._unflushed_bytes + size):
                return False
            self._unflushed_bytes += size

        self._batch_deliveries += len(messages)
        self._sent_events += responses.event_count
        self._unflushed_streams[watcher.stream] = None
        watcher.stream.queue(watcher, messages)
        return True

    def reload(self) -> None:
        """Resynchronise after the store has advanced without a `notify` for each revision."""
        first_missing = self._registry.revision + 1
        self._registry.revision = self.store.current_revision
        self._recent_events.clear(self._registry.revision)
        self._registry.mark_unsynced_if_needing(first_missing, self._registry.revision)

    def drop_cached_events(self) -> None:
        """Drop cached events after an erasure, so that unsynced watchers read the erased versions from the store."""
        self._recent_events.clear(self._registry.revision)
        self._stored_events.clear()

    async def sync_unsynced(self) -> bool:
        """Send one slice of events to each unsynced watcher whose stream has room. Returns True if more can be sent."""
        return await self._catch_up.run_round()

    def tick(self, now: float) -> None:
        """Resume streams that wait for memory, and send the progress reports that are due. `now` is in seconds."""
        self._catch_up.resume_starved()
        if self._registry.unsynced:
            self.wake()
        self._report_new_compaction()
        self._report_progress(now)

    def _report_new_compaction(self) -> None:
        if self._reported_compaction != self.store.compact_revision:
            self._reported_compaction = self.store.compact_revision
            for stream in list(self.streams):
                stream.notify_compaction()

    def _report_progress(self, now: float) -> None:
        if now >= self._next_report_at:
            due_times = [stream.report_progress_if_due(now) for stream in list(self.streams)]
            self._next_report_at = min(due_times, default=0.0)
