"""The watch hub: delivers every event to the watchers of its key, once and in order.

    apply --notify(batch)--> synced watchers: each gets its events of the batch in one response
                                 |  if its stream has too many bytes queued, or the batch concerns too many watchers
                                 v
    create in the past ----> unsynced watchers: they catch up in slices, from memory (the newest revisions)
                                 |              or from the store
                                 v
                             synced again, once nothing is missing

A watcher is synced if it has every event up to `hub.revision`. FanOut serves the synced watchers, CatchUp serves the
others, and WatcherRegistry knows which is which. A slow client only delays itself; apply never waits.

Responses go to a sink, and the caller passes the time in: the hub knows neither connections nor a clock.
"""

from collections.abc import Callable
from typing import final

from kvstore.mvcc.events import RevisionEvents
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.watch import encoding as wire
from kvstore.mvcc.watch.catch_up import CatchUp
from kvstore.mvcc.watch.fan_out import FanOut
from kvstore.mvcc.watch.limits import WatchLimits
from kvstore.mvcc.watch.recent_events import RecentEvents
from kvstore.mvcc.watch.registry import WatcherRegistry
from kvstore.mvcc.watch.stored_events import StoredEvents
from kvstore.mvcc.watch.stream import WatchStream
from kvstore.mvcc.watch.watcher import WatchSink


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
        self._fan_out = FanOut(self._registry, limits)
        self._catch_up = CatchUp(self._registry, limits, self._recent_events, self._stored_events)
        self.starved = self._catch_up.starved  # the streams that wait for memory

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
        return self._fan_out.sent_events + self._catch_up.sent_events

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
        self._fan_out.batch_deliveries = 0
        for revision_events in batch:
            assert revision_events.revision > self._registry.revision, (
                f"revision {revision_events.revision} after {self._registry.revision}"
            )
            if revision_events.stored:  # a big delete, whose events must be read from the store
                self._fan_out.send(unsent)
                unsent = []
                self._registry.mark_unsynced_if_needing(revision_events.revision, revision_events.revision)
            else:
                unsent.append(revision_events)
            self._registry.revision = revision_events.revision
            self._recent_events.add(revision_events)
        self._recent_events.trim()
        self._fan_out.send(unsent)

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
