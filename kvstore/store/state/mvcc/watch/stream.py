"""WatchStream: handles the requests of one client's Watch stream, and sends its progress reports.

A *progress report* is a response without events. It tells the client that it has all events up to the revision in the
header, so it may go only to watchers that are up to date (*synced*).

A response is a concatenation of encoded protobuf fields, for example header + watch id + CREATED.
"""

from typing import Final, Protocol, final

from kvstore.errors import COMPACTED
from kvstore.pb.rpc_pb2 import WatchCreateRequest
from kvstore.store.state.mvcc.watch import encoding as wire
from kvstore.store.state.mvcc.watch.limits import WatchLimits
from kvstore.store.state.mvcc.watch.registry import WatcherRegistry
from kvstore.store.state.mvcc.watch.watcher import LOWEST_KEY, StreamState, Watcher, WatchSink, watcher_memory

DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"
EMPTY_RANGE: Final = "mvcc: watcher range is empty"
TOO_MANY: Final = "etcdserver: too many watches on the stream"
NO_MEMORY: Final = "kvstore: too many watches on this member: they use half of --max-response-memory-bytes"


class StreamOwner(Protocol):
    """What a stream needs of the WatchHub."""

    @property
    def limits(self) -> WatchLimits: ...

    def remove_stream(self, stream: WatchStream) -> None: ...


@final
class WatchStream:
    """One client's stream of watches. Watch ids are only unique within it."""

    def __init__(self, hub: StreamOwner, registry: WatcherRegistry, sink: WatchSink) -> None:
        self.hub = hub
        self._registry = registry
        self._store = registry.store
        self._sink = sink
        self.state = StreamState(sink, registry.store, hub.limits)
        self.watchers = self.state.watchers  # by watch id
        self._next_id = 0
        self._next_report_at: float | None = None  # None until the first call of `report_progress_if_due`

    def create(self, request: WatchCreateRequest, denial_reason: str = "") -> None:
        """Create a watch. Always sends `created` before any event. `denial_reason` is set if access is denied."""
        header = self._registry.header(self._store.current_revision)
        reason = self._reason_to_refuse(request, denial_reason)
        if reason:
            refusal = wire.CREATED + wire.CANCELED + wire.cancel_reason_field(reason)
            self._sink.send([header + wire.INVALID_ID + refusal])
            return

        watch_id = request.watch_id or self._allocate_id()  # id 0 lets the server choose
        watcher = Watcher(self.state, watch_id, request, self._store.current_revision)
        self._sink.send([header + watcher.id_field + wire.CREATED])
        self.watchers[watcher.watch_id] = watcher
        self._registry.add(watcher)
        # A resumed watch is not cancelled here. Catching up cancels it only if it may have missed an event.
        if watcher.next_revision < self._store.compact_revision and not request.resumed:
            self._registry.cancel_compacted(watcher)

    def _reason_to_refuse(self, request: WatchCreateRequest, denial_reason: str) -> str | None:
        if request.start_revision < 0:
            return COMPACTED.message
        if denial_reason:
            return denial_reason
        first_key = request.key or LOWEST_KEY
        # An empty `range_end` selects a single key, and a zero byte selects all keys from `key` on.
        has_end = request.range_end not in (b"", b"\0")
        if has_end and first_key >= request.range_end:
            return EMPTY_RANGE
        if request.watch_id and request.watch_id in self.watchers:
            return DUPLICATE_ID
        if len(self.watchers) >= self.hub.limits.watches_per_stream_max:
            return TOO_MANY
        needed_bytes = self._registry.watcher_bytes + watcher_memory(request.key, request.range_end)
        is_full = needed_bytes > self._store.responses.limit // 2
        return NO_MEMORY if is_full else None

    def _allocate_id(self) -> int:
        while self._next_id in self.watchers:
            self._next_id += 1
        watch_id = self._next_id
        self._next_id += 1
        return watch_id

    def cancel(self, watch_id: int, reason: str = "") -> None:
        """Cancel a watch and send `canceled`. As in etcd, an unknown id gets no response."""
        watcher = self.watchers.get(watch_id)
        if watcher is not None:
            self._registry.cancel(watcher, reason)

    def drained(self) -> None:
        """Resume catching up. Call this when the sink's queue has become empty."""
        if self.state.unsynced_count:
            self._registry.wake()

    def close(self) -> None:
        """Remove all watchers. Call this when the client is gone."""
        for watcher in self.watchers.values():
            self._registry.remove(watcher)
        self.watchers.clear()
        self.hub.remove_stream(self)

    # Progress reports

    def progress(self) -> None:
        """Respond to a progress request, but only if every watcher of the stream is synced (etcd#15220).

        Also stay silent if a watcher starts at a future revision, because the client would mistake the reported
        revision for that watcher's position (etcd#20221).
        """
        if self.state.unsynced_count:
            return
        if not any(self._starts_in_future(watcher) for watcher in self.watchers.values()):
            # The watch id -1 addresses all watchers of the stream.
            self._sink.send([self._registry.header(self._registry.revision) + wire.INVALID_ID])

    def report_progress_if_due(self, now: float) -> float:
        """Send the periodic reports if it is time, and return when the next ones are due."""
        due_at = self._next_report_at
        if due_at is not None and now < due_at:
            return due_at
        self._next_report_at = now + self.hub.limits.progress_seconds
        if due_at is not None and not self.state.is_over_budget:
            self.notify_progress()
        return self._next_report_at

    def notify_progress(self) -> None:
        """Send the periodic report to each synced watcher that asked for it and had no events since the last one."""
        header = self._registry.header(self._registry.revision)
        messages = []
        for watcher in self.watchers.values():
            if watcher.progress_notify and self._may_report_progress(watcher) and not watcher.had_events:
                messages.append(header + watcher.id_field)
            watcher.had_events = False
        if messages:
            self._sink.send(messages)

    def notify_compaction(self) -> None:
        """Send progress to opted-in watchers after a compaction, so that they never resume from pruned revisions."""
        header = self._registry.header(self._registry.revision)
        for watcher in self.watchers.values():
            if watcher.survives_compaction and self._may_report_progress(watcher) and not self.state.is_over_budget:
                self.state.queue(watcher, [header])
        self.state.flush()

    def _starts_in_future(self, watcher: Watcher) -> bool:
        return watcher.next_revision > self._registry.revision + 1

    def _may_report_progress(self, watcher: Watcher) -> bool:
        return watcher.synced and not self._starts_in_future(watcher)
