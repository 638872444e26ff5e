"""WatcherRegistry: all watchers of a member, each of which is either synced or unsynced.

                   mark_unsynced
    synced     ------------------->    unsynced
    in `index` <-------------------    in `unsynced`
                    mark_synced

A synced watcher has every event up to `revision`. An unsynced one lacks the events from its `next_revision` on.
"""

from collections.abc import Callable
from typing import final

from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.watch import encoding as wire
from kvstore.store.state.mvcc.watch.index import WatchIndex
from kvstore.store.state.mvcc.watch.stored_events import StoredEvents
from kvstore.store.state.mvcc.watch.watcher import Watcher, watcher_memory


@final
class WatcherRegistry:
    def __init__(
        self, store: MvccStore, header: wire.Header, stored_events: StoredEvents, wake: Callable[[], None]
    ) -> None:
        self.store = store
        self.header = header  # encodes the header of a response, given its revision
        self.wake = wake  # wakes the task that lets unsynced watchers catch up
        self._stored_events = stored_events  # has caches for unsynced watchers
        self.revision = store.current_revision
        self.index: WatchIndex[Watcher] = WatchIndex()  # finds the synced watchers of a key
        self.unsynced: dict[Watcher, None] = {}  # an ordered set, served first come, first served
        self.watcher_bytes = 0  # the approximate memory of all watchers

    def add(self, watcher: Watcher) -> None:
        """Add a new watcher, synced or unsynced."""
        self.watcher_bytes += watcher_memory(watcher.key, watcher.range_end)
        if watcher.next_revision > self.revision:
            self._add_synced(watcher)
        else:
            self._add_unsynced(watcher)

    def remove(self, watcher: Watcher) -> None:
        assert not watcher.removed
        watcher.removed = True
        self.watcher_bytes -= watcher_memory(watcher.key, watcher.range_end)
        if watcher.synced:
            self.index.remove(*watcher.bounds, watcher)
        else:
            self._remove_unsynced(watcher)

    def cancel(self, watcher: Watcher, reason: str) -> None:
        """Remove a watcher and send `canceled`, with the reason unless that is empty."""
        details = wire.cancel_reason_field(reason) if reason else b""
        self._cancel(watcher, self.store.current_revision, details)

    def cancel_compacted(self, watcher: Watcher) -> None:
        """Cancel a watcher whose next event is compacted. The response has the compact revision."""
        # The header has revision 0, so that the client cannot mistake it for the watcher's progress.
        self._cancel(watcher, header_revision=0, details=wire.compact_revision_field(self.store.compact_revision))

    def _cancel(self, watcher: Watcher, header_revision: int, details: bytes) -> None:
        del watcher.stream.watchers[watcher.watch_id]
        self.remove(watcher)
        watcher.stream.sink.send([self.header(header_revision) + watcher.id_field + wire.CANCELED + details])

    def mark_synced(self, watcher: Watcher) -> None:
        self._remove_unsynced(watcher)
        self._add_synced(watcher)

    def mark_unsynced(self, watcher: Watcher, next_revision: int) -> None:
        """Mark a synced watcher as unsynced. `next_revision` is the first revision that it has not received."""
        self.index.remove(*watcher.bounds, watcher)
        watcher.next_revision = next_revision
        self._add_unsynced(watcher)

    def mark_unsynced_if_needing(self, first: int, last: int) -> None:
        """Mark watchers as unsynced if they need revisions `first` to `last`, which must be read from the store."""
        for group in self.index.groups():
            for watcher in list(group.watchers):
                # A watcher that starts at a future revision does not lack the earlier revisions.
                missing = max(watcher.next_revision, first)
                if missing <= last:
                    self.mark_unsynced(watcher, missing)

    def _add_synced(self, watcher: Watcher) -> None:
        watcher.synced = True
        self.index.add(*watcher.bounds, watcher)

    def _add_unsynced(self, watcher: Watcher) -> None:
        watcher.synced = False
        watcher.stream.unsynced_count += 1
        self.unsynced[watcher] = None
        self.wake()

    def _remove_unsynced(self, watcher: Watcher) -> None:
        del self.unsynced[watcher]
        watcher.stream.unsynced_count -= 1
        self._stored_events.drop_search(watcher)
        if not self.unsynced:
            self._stored_events.clear()
