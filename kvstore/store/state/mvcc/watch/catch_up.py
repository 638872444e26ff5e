"""CatchUp: sends missed events to the watchers that are behind the store (*unsynced*).

In each round, every such watcher gets one *slice*: its events of a run of whole revisions. Recent events come from
memory, and older ones from the store. A watcher that lacks nothing more becomes synced. Watchers that need the same
slice are served in a row, so that it is read and encoded once, however large it is.

All responses of a member share a memory budget, `store.responses`, in which a `Meter` reserves room. If a slice finds
no room, its stream is *starved*, and is skipped until there is some.

A watcher behind the compact revision is cancelled, as in etcd, although its events are still stored. Otherwise, a
client that lists keys and then watches could see events that are older than its list. The exception is a watcher that
has missed nothing: `_may_pass_compaction` allows the read, and `_deliver` checks that it has found no compacted event.
"""

from itertools import chain
from typing import Final, final

from kvstore.errors import RESPONSE_MEMORY_FULL, KvError
from kvstore.store.state.mvcc.history.records import is_complete_after
from kvstore.store.state.mvcc.reads.meter import Meter
from kvstore.store.state.mvcc.watch.encoding import EventResponses, Slice
from kvstore.store.state.mvcc.watch.limits import WatchLimits
from kvstore.store.state.mvcc.watch.recent_events import RecentEvents
from kvstore.store.state.mvcc.watch.registry import WatcherRegistry
from kvstore.store.state.mvcc.watch.stored_events import StoredEvents
from kvstore.store.state.mvcc.watch.watcher import StreamState, Watcher

_HEADROOM_RESPONSES: Final = 2  # a starved stream waits for the memory that it had reserved, plus this many responses


@final
class CatchUp:
    def __init__(
        self, registry: WatcherRegistry, limits: WatchLimits, recent_events: RecentEvents, stored_events: StoredEvents
    ) -> None:
        self._registry = registry
        self._store = registry.store
        self._limits = limits
        self._recent_events = recent_events
        self._stored_events = stored_events
        self.starved: dict[StreamState, int] = {}  # how many bytes each starved stream needs
        self.sent_events = 0  # the total over all watchers
        self._encoded: tuple[Slice, EventResponses] | None = None  # the last slice of this round, with its responses

    async def run_round(self) -> bool:
        """Send one slice to each unsynced watcher whose stream has room. Returns True if more can be sent."""
        time_budget = self._store.budget()
        by_slice: dict[object, list[Watcher]] = {}
        for watcher in self._registry.unsynced:
            by_slice.setdefault(self._stored_events.cache_key(watcher), []).append(watcher)
        for watcher in chain.from_iterable(by_slice.values()):
            if not watcher.removed and not watcher.synced and self._can_send_to(watcher.stream):
                await self._send_next_slice(watcher)
                await time_budget.pause_if_spent()
        self._encoded = None
        self._stored_events.drop_large_slice_unless_needed(self._registry.unsynced)
        return any(self._can_send_to(watcher.stream) for watcher in self._registry.unsynced)

    def resume_starved(self) -> None:
        """Resume as many starved streams as the free memory allows."""
        promised_bytes = 0
        for stream, size in list(self.starved.items()):
            if self._store.responses.has_room(promised_bytes + size):
                promised_bytes += size
                del self.starved[stream]

    def _can_send_to(self, stream: StreamState) -> bool:
        return stream not in self.starved and stream.has_room_to_catch_up

    async def _send_next_slice(self, watcher: Watcher) -> None:
        """Send an unsynced watcher its next slice of events. If that fails, postpone or cancel the watcher."""
        compact_revision = self._store.compact_revision
        if watcher.next_revision < compact_revision and not self._may_pass_compaction(watcher):
            self._registry.cancel_compacted(watcher)
            return

        # The read may pause, and the client may remove the watcher meanwhile.
        meter = Meter(self._store.responses)
        try:
            missed = await self._read_slice(watcher, meter)
        except KvError as error:
            if not watcher.removed:
                self._wait_for_memory_or_cancel(watcher, error, meter.size)
            return
        finally:
            meter.release()  # the reservation covers only the read, and nothing pauses from here to the delivery
        if not watcher.removed:
            self._deliver(watcher, missed, compact_revision)

    async def _read_slice(self, watcher: Watcher, meter: Meter) -> Slice:
        """Return the watcher's next slice, with its memory reserved. Raises KvError if there is no room."""
        if watcher.next_revision >= self._recent_events.first_revision:
            # Nothing pauses from here on, so no new event can arrive before the watcher is synced.
            missed = self._recent_events.read(watcher, self._registry.revision)
        else:
            missed = await self._stored_events.read(watcher, self._registry.revision, meter)

        # Only a read of the store reserves memory by itself. Cached events need it too, since the response copies them.
        is_reserved = meter.size > 0
        if not is_reserved:
            for _, events in missed.revisions:
                meter.keep(events)
        return missed

    def _deliver(self, watcher: Watcher, missed: Slice, compact_revision: int) -> None:
        """Send a slice, or cancel the watcher if it has a compacted event. `compact_revision` is as of the read."""
        registry = self._registry
        is_behind_compaction = watcher.next_revision < compact_revision
        if is_behind_compaction and missed.has_events_before(compact_revision):
            registry.cancel_compacted(watcher)
            return

        if missed.revisions:
            responses = self._responses_of(missed, watcher.variant)
            self.sent_events += responses.event_count
            watcher.stream.queue(watcher, responses.messages)
            watcher.stream.flush()
        elif is_behind_compaction:
            # The compacted revisions had no events for this watcher. Report progress anyway, so that a reconnecting
            # client does not resume from a revision that has been pruned in the meantime.
            watcher.stream.queue(watcher, [registry.header(missed.last_revision)])
            watcher.stream.flush()

        watcher.next_revision = missed.last_revision + 1
        if missed.last_revision == registry.revision:
            registry.mark_synced(watcher)

    def _responses_of(self, missed: Slice, variant: int) -> EventResponses:
        if self._encoded is None or self._encoded[0] is not missed:
            bytes_max = self._limits.response_bytes_max
            self._encoded = (missed, EventResponses(missed.revisions, variant, bytes_max, self._registry.header))
        return self._encoded[1]

    def _may_pass_compaction(self, watcher: Watcher) -> bool:
        """Whether the watcher survives a compaction. It must have opted in, and its keys' history must be complete.

        For example, a watcher is at revision 50, and the store is compacted to 80. etcd would cancel the watcher. Here
        the history can still show that none of its keys changed in between, and then it has missed nothing.
        """
        if not watcher.survives_compaction:
            return False
        if not is_complete_after(self._store, watcher.next_revision - 1, watcher.bounds):
            return False
        # The jump of a restore leaves a gap in the history at the compact revision. No watcher may cross it.
        return is_complete_after(self._store, self._store.compact_revision, watcher.bounds)

    def _wait_for_memory_or_cancel(self, watcher: Watcher, error: KvError, reserved: int) -> None:
        """Make the watcher wait for response memory, or cancel it if its next revision could never fit."""
        if error == RESPONSE_MEMORY_FULL:
            needed = reserved + _HEADROOM_RESPONSES * self._limits.response_bytes_max
            self.starved[watcher.stream] = min(needed, self._store.responses.limit)
        else:
            self._registry.cancel(watcher, f"revision {watcher.next_revision} or a later one: {error.message}")
