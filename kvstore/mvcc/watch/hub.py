"""The watch hub: tracks which watchers watch which keys, and which events each has received.

    apply --notify(batch)--> synced watchers: each gets its events of the batch in one response
                                 |  if its stream has too many bytes queued, or the batch concerns too many watchers
                                 v
    create in the past ----> unsynced watchers: they catch up in slices, from memory (the newest revisions)
                                 |              or from the store
                                 v
                             synced again, once nothing is missing

A watcher is synced if it has every event up to `hub.revision`. Only then does it get events from `notify`.
`next_revision` records its position, so it loses or repeats no event when it becomes synced or unsynced. A slow client
only delays itself; apply never waits. To *cut* a watcher is to make it unsynced.

After a snapshot has replaced the state (`reload`), the revisions in between were never applied here. Watchers that lack
them become unsynced and read them from the store. Nobody gets an event twice, and no revision goes back (etcd#15271).

Apply encodes each event once. A response is put together from these bytes once for a group of watchers, and each only
adds its id. header.revision never promises more than was delivered: in a response with events it is the last revision
that is complete, in a progress report the one up to which the watcher is synced, and in `created` the store's.

While the member's memory budget for responses is exhausted, watchers become unsynced and their events wait.

Responses go to a sink, and the caller passes the time in: this file knows neither connections nor a clock.
"""

from collections.abc import Callable
from typing import Final, Protocol, final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.memory_budget import SMALL_BYTES
from kvstore.errors import COMPACTED, RESPONSE_MEMORY_FULL, KvError
from kvstore.mvcc.events import RevisionEvents
from kvstore.mvcc.history.records import is_complete_after
from kvstore.mvcc.reads.meter import Meter
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.watch import encoding as wire
from kvstore.mvcc.watch.catch_up import RecentEvents, StoredEvents
from kvstore.mvcc.watch.index import Group, WatchIndex
from kvstore.mvcc.watch.limits import WatchLimits
from kvstore.pb.rpc_pb2 import WatchCreateRequest

DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"
EMPTY_RANGE: Final = "mvcc: watcher range is empty"
TOO_MANY: Final = "etcdserver: too many watches on the stream"
NO_MEMORY: Final = "kvstore: too many watches on this member: they use half of --max-response-memory-bytes"
_LOWEST_KEY: Final = b"\0"  # stands in for an empty key in a request
# Marks a progress report whose time is not set yet. The next `tick` schedules the report.
_UNSCHEDULED: Final = 0.0


class WatchSink(Protocol):
    """The destination of responses: a Stream of kvstore.rpc, or a test double."""

    @property
    def queued_bytes(self) -> int: ...

    def send(self, messages: list[bytes]) -> None: ...


def _watcher_memory(key: bytes, range_end: bytes) -> int:
    """Estimate the memory that a watcher takes, including its entry in the index."""
    return 1024 + 2 * (len(key) + len(range_end))


@final
class Watcher:
    """One watch on a stream. It is either synced (up to date and in the index) or unsynced (catching up)."""

    __slots__ = (
        "compaction_progress",
        "had_events",
        "id_field",
        "key",
        "next_revision",
        "progress_notify",
        "range_end",
        "removed",
        "stream",
        "synced",
        "variant",
        "watch_id",
    )

    def __init__(self, stream: "WatchStream", watch_id: int, request: WatchCreateRequest) -> None:
        self.stream = stream
        self.watch_id = watch_id
        self.id_field = wire.id_field(watch_id)  # the encoded id; the rest of a response is shared with others
        self.key = request.key or _LOWEST_KEY
        self.range_end = request.range_end
        # The first revision that the watcher still needs. It has all earlier events, or did not request them. A request
        # without a start revision watches from now on.
        self.next_revision = request.start_revision or stream.hub.store.current_revision + 1
        self.variant = wire.variant_of(request)  # the options that affect how events are encoded, as bits
        self.progress_notify = request.progress_notify
        # If set, a compaction cancels the watcher only if the watcher would miss an event.
        self.compaction_progress = request.compaction_progress or request.resumed
        self.synced = False
        self.removed = False  # cancelled, or its stream is closed
        self.had_events = False  # whether the watcher has had events since the last periodic progress report

    @property
    def starts_in_future(self) -> bool:
        """Whether the watcher starts at a future revision, so that progress reports do not apply to it."""
        return self.next_revision > self.stream.hub.revision + 1

    @property
    def may_report_progress(self) -> bool:
        """Whether the hub's revision is the watcher's position, so that it may be reported as progress."""
        return self.synced and not self.starts_in_future

    @property
    def bounds(self) -> tuple[bytes, bytes | None]:
        return range_bounds(self.key, self.range_end)


@final
class WatchHub:
    """All watches of a member."""

    def __init__(self, store: MvccStore, limits: WatchLimits, header: wire.Header) -> None:
        self.limits = limits
        self.store = store
        self.header = header
        self.revision = store.current_revision  # synced watchers have all events up to this revision
        self.wake: Callable[[], None] = lambda: None  # called when sync_unsynced has something to do
        self.streams: set[WatchStream] = set()
        self._index: WatchIndex[Watcher] = WatchIndex()
        self._unsynced: dict[Watcher, None] = {}  # an ordered set, served first come, first served
        self._recent_events = RecentEvents(store, limits)
        self._stored_events = StoredEvents(store, limits)
        self.watcher_bytes = 0  # the approximate memory of all watchers
        self.sent_events = 0  # the total over all watchers
        # The number of responses that the current call of `notify` has queued. It is limited by `deliveries_max`.
        self._batch_deliveries = 0
        # The size of the large responses that are queued but not flushed. The memory budget does not count them yet.
        self._unflushed_bytes = 0
        self.starved: dict[WatchStream, int] = {}  # streams that wait for memory, and how many bytes they need
        self._next_progress = _UNSCHEDULED  # the earliest `next_progress` of all streams
        self._reported_compaction = store.compact_revision
        store.on_swap.append(self.reload)

    @property
    def watcher_count(self) -> int:
        return sum(len(stream.watchers) for stream in self.streams)

    @property
    def unsynced_count(self) -> int:
        return len(self._unsynced)

    def open_stream(self, sink: WatchSink) -> "WatchStream":
        stream = WatchStream(self, sink)
        self.streams.add(stream)
        self._next_progress = _UNSCHEDULED
        return stream

    # Live events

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
            assert revision_events.revision > self.revision, (
                f"revision {revision_events.revision} after {self.revision}"
            )
            if revision_events.stored:  # a big delete, whose events must be read from the store
                self._fan_out(unsent)
                unsent = []
                self._unsync_watchers_needing(revision_events.revision, revision_events.revision)
            else:
                unsent.append(revision_events)
            self.revision = revision_events.revision
            self._recent_events.add(revision_events)
        self._recent_events.trim()
        self._fan_out(unsent)

    def _fan_out(self, batch: list[RevisionEvents]) -> None:
        """Send the events to the synced watchers of their keys."""
        by_group: dict[Group[Watcher], list[RevisionEvents]] = {}
        for revision_events in batch:
            for event in revision_events.events:
                for group in self._index.find(event.key):
                    revisions = by_group.setdefault(group, [])
                    if not revisions or revisions[-1].revision != revision_events.revision:
                        revisions.append(RevisionEvents(revision_events.revision, []))
                    revisions[-1].events.append(event)

        streams_to_flush: dict[WatchStream, None] = {}
        for group, revisions in by_group.items():
            self._fan_out_group(group, revisions, streams_to_flush)
        for stream in streams_to_flush:
            stream.flush()
        self._unflushed_bytes = 0

    def _fan_out_group(
        self, group: Group[Watcher], batch: list[RevisionEvents], streams_to_flush: "dict[WatchStream, None]"
    ) -> None:
        """Queue the events for the watchers of one key range, and add their streams to `streams_to_flush`.

        A watcher that cannot take them now becomes unsynced.
        """
        # Watchers with the same options (`variant`) share their responses. Each value holds the responses and the
        # number of events in them.
        responses_by_variant: dict[int, tuple[list[bytes], int]] = {}
        first_revision = batch[0].revision
        for watcher in list(group.watchers):
            if watcher.next_revision > first_revision:
                # This watcher starts after the batch's first revision, so it cannot share the other watchers'
                # responses.
                requested = [
                    revision_events for revision_events in batch if revision_events.revision >= watcher.next_revision
                ]
                encoded = wire.encode_revisions(self.store, requested, watcher.variant)
                responses, event_count = self._build_responses(encoded, watcher.variant)
            elif watcher.variant in responses_by_variant:
                responses, event_count = responses_by_variant[watcher.variant]
            else:
                encoded = wire.encode_revisions(self.store, batch, watcher.variant)
                responses_by_variant[watcher.variant] = self._build_responses(encoded, watcher.variant)
                responses, event_count = responses_by_variant[watcher.variant]
            if not responses:
                continue  # its filters exclude all of these events

            is_held_back = watcher.stream.is_over_budget or self._batch_deliveries >= self.limits.deliveries_max
            if is_held_back or not self._try_reserve_memory(responses):
                self._cut(watcher, max(first_revision, watcher.next_revision))
                continue
            self._batch_deliveries += len(responses)
            self.sent_events += event_count
            streams_to_flush[watcher.stream] = None
            watcher.stream.queue(watcher, responses)

    def _try_reserve_memory(self, responses: list[bytes]) -> bool:
        """Reserve memory for the responses if they are large. Returns False if there is no room."""
        size = len(responses[0]) if len(responses) == 1 else sum(map(len, responses))  # one response is the usual case
        if size > SMALL_BYTES:
            if not self.store.responses.has_room(self._unflushed_bytes + size):
                return False
            self._unflushed_bytes += size
        return True

    def _build_responses(self, encoded: list[wire.Encoded], variant: int) -> tuple[list[bytes], int]:
        """Responses without a watch id, and how many events they have."""
        responses = wire.event_responses(encoded, variant, self.limits.response_bytes_max, self.header)
        return responses, sum([len(events) for _, events in encoded])

    def drop_cached_events(self) -> None:
        """Drop cached events after an erasure, so that unsynced watchers read the erased versions from the store."""
        self._recent_events.clear(self.revision)
        self._stored_events.clear()

    def reload(self) -> None:
        """Resynchronise after the store has advanced without a `notify` for each revision."""
        first_missing = self.revision + 1
        self.revision = self.store.current_revision
        self._recent_events.clear(self.revision)
        self._unsync_watchers_needing(first_missing, self.revision)

    # From synced to unsynced and back

    def admit(self, watcher: Watcher) -> None:
        """Add a new watcher, synced or unsynced."""
        self.watcher_bytes += _watcher_memory(watcher.key, watcher.range_end)
        if watcher.next_revision > self.revision:
            self._make_synced(watcher)
        else:
            self._make_unsynced(watcher)

    def remove(self, watcher: Watcher) -> None:
        assert not watcher.removed
        watcher.removed = True
        self.watcher_bytes -= _watcher_memory(watcher.key, watcher.range_end)
        if watcher.synced:
            self._index.remove(*watcher.bounds, watcher)
        else:
            self._leave_unsynced(watcher)

    def _leave_unsynced(self, watcher: Watcher) -> None:
        del self._unsynced[watcher]
        watcher.stream.unsynced_count -= 1
        self._stored_events.drop_search(watcher)
        if not self._unsynced:
            self._stored_events.clear()

    def _make_synced(self, watcher: Watcher) -> None:
        watcher.synced = True
        self._index.add(*watcher.bounds, watcher)

    def _make_unsynced(self, watcher: Watcher) -> None:
        watcher.synced = False
        watcher.stream.unsynced_count += 1
        self._unsynced[watcher] = None
        self.wake()

    def _cut(self, watcher: Watcher, next_revision: int) -> None:
        """Mark a synced watcher as unsynced. `next_revision` is the first revision that it has not received."""
        self._index.remove(*watcher.bounds, watcher)
        watcher.next_revision = next_revision
        self._make_unsynced(watcher)

    def _unsync_watchers_needing(self, first: int, last: int) -> None:
        """Mark watchers as unsynced if they need revisions `first` to `last`, which must be read from the store."""
        for group in self._index.groups():
            for watcher in list(group.watchers):
                # A watcher that starts at a future revision does not lack the earlier revisions.
                missing = max(watcher.next_revision, first)
                if missing <= last:
                    self._cut(watcher, missing)

    async def sync_unsynced(self) -> bool:
        """Send one slice of events to each unsynced watcher whose stream has room. Returns True if more can be sent."""
        budget = self.store.budget()
        for watcher in list(self._unsynced):
            if not watcher.removed and not watcher.synced and watcher.stream.has_room_to_catch_up:
                await self._catch_up(watcher)
                await budget.pause_if_spent()
        return any(watcher.stream.has_room_to_catch_up for watcher in self._unsynced)

    async def _catch_up(self, watcher: Watcher) -> None:
        """Send an unsynced watcher its next slice of events. If that fails, postpone or cancel the watcher."""
        # Compacted events are still stored, but cancel a compacted watch anyway, as etcd does. Otherwise, a client that
        # lists keys and then watches could see events that are older than its list.
        compact_revision = self.store.compact_revision
        if watcher.next_revision < compact_revision and not self._may_pass_compaction(watcher):
            watcher.stream.cancel_compacted(watcher)
            return

        meter = Meter(self.store.responses)
        try:
            if watcher.next_revision >= self._recent_events.first_revision:
                # Nothing awaits from here on, so no new event can arrive before the watcher is synced.
                encoded, last_revision = self._recent_events.read(watcher, self.revision)
            else:
                encoded, last_revision = await self._stored_events.read(watcher, self.revision, meter)
            # Cached events were not charged to the memory budget. Charge them here, because the response copies them.
            if not meter.size:
                for _, events in encoded:
                    meter.keep(events)
        except KvError as error:
            if not watcher.removed:
                self._wait_for_memory_or_cancel(watcher, error, meter.size)
            return
        finally:
            meter.release()
        if not watcher.removed:
            self._deliver(watcher, encoded, last_revision, compact_revision)

    def _deliver(
        self, watcher: Watcher, encoded: list[wire.Encoded], last_revision: int, compact_revision: int
    ) -> None:
        """Send a slice of events up to `last_revision`. `compact_revision` is as of the time of the read.

        The watcher becomes synced if it now lacks nothing. It is cancelled if the slice has a compacted event.
        """
        is_behind_compaction = watcher.next_revision < compact_revision
        if is_behind_compaction and any(events for revision, events in encoded if revision < compact_revision):
            watcher.stream.cancel_compacted(watcher)
            return

        if encoded:
            responses, count = self._build_responses(encoded, watcher.variant)
            self.sent_events += count
            watcher.stream.queue(watcher, responses)
            watcher.stream.flush()
        elif is_behind_compaction:
            # The compacted revisions had no events for this watcher. Report progress anyway, so that a reconnecting
            # client does not resume from a revision that has been pruned in the meantime.
            watcher.stream.queue(watcher, [self.header(last_revision)])
            watcher.stream.flush()

        watcher.next_revision = last_revision + 1
        if last_revision == self.revision:
            self._leave_unsynced(watcher)
            self._make_synced(watcher)

    def _may_pass_compaction(self, watcher: Watcher) -> bool:
        """Whether the watcher survives a compaction. It must have opted in, and its keys' history must be complete.

        For example, a watcher is at revision 50, and the store is compacted to 80. etcd would cancel the watcher. Here
        the history can still show that none of its keys changed in between, and then it has missed nothing.
        """
        if not watcher.compaction_progress:
            return False
        # Check the compact revision as well as the watcher's position. A restore that raises the revision compacts up
        # to a revision that it has skipped, and no watcher may pass that one.
        revisions = (watcher.next_revision - 1, self.store.compact_revision)
        return all(is_complete_after(self.store, revision, watcher.bounds) for revision in revisions)

    def _wait_for_memory_or_cancel(self, watcher: Watcher, error: KvError, reserved: int) -> None:
        """Make the watcher wait for response memory, or cancel it if its next revision could never fit."""
        if error == RESPONSE_MEMORY_FULL:
            needed = reserved + 2 * self.limits.response_bytes_max
            self.starved[watcher.stream] = min(needed, self.store.responses.limit)
        else:
            watcher.stream.cancel(watcher.watch_id, f"revision {watcher.next_revision} or a later one: {error.message}")

    # Progress

    def tick(self, now: float) -> None:
        """Send the progress reports that are due, and resume streams that wait for memory. `now` is in seconds."""
        promised_bytes = 0
        for stream, size in list(self.starved.items()):
            if self.store.responses.has_room(promised_bytes + size):
                promised_bytes += size
                del self.starved[stream]
        if self._unsynced:
            self.wake()

        if self._reported_compaction != self.store.compact_revision:
            self._reported_compaction = self.store.compact_revision
            for stream in list(self.streams):
                stream.notify_compaction()

        if now < self._next_progress:
            return
        for stream in list(self.streams):
            if now >= stream.next_progress:
                is_new_stream = stream.next_progress == _UNSCHEDULED
                stream.next_progress = now + self.limits.progress_seconds
                if not is_new_stream and not stream.is_over_budget:
                    stream.notify_progress()
        self._next_progress = min([stream.next_progress for stream in self.streams], default=_UNSCHEDULED)


@final
class WatchStream:
    """One client's stream of watches. Watch ids are only unique within it."""

    def __init__(self, hub: WatchHub, sink: WatchSink) -> None:
        self.hub = hub
        self.watchers: dict[int, Watcher] = {}
        self.unsynced_count = 0
        self.next_progress = _UNSCHEDULED  # when the next periodic report is due; the first tick sets it
        self._sink = sink
        self._next_id = 0
        self._outbox: list[bytes] = []
        self._outbox_bytes = 0

    @property
    def is_over_budget(self) -> bool:
        """Whether too much is queued for the client. While the member is short of memory, any backlog is too much."""
        queued = self._sink.queued_bytes
        if queued and self.hub.store.responses.is_tight:
            return True
        return queued + self._outbox_bytes > self.hub.limits.stream_bytes_max

    @property
    def has_room_to_catch_up(self) -> bool:
        """Whether the queue has drained enough for the stream's unsynced watchers to catch up."""
        if self in self.hub.starved or self.is_over_budget:
            return False
        return self._sink.queued_bytes + self._outbox_bytes <= self.hub.limits.stream_bytes_resume

    def queue(self, watcher: Watcher, responses: list[bytes]) -> None:
        """Append the watcher's id to each response, and queue the responses until `flush`."""
        watcher.had_events = True
        if watcher.id_field:
            responses = [response + watcher.id_field for response in responses]
        self._outbox += responses
        self._outbox_bytes += sum(map(len, responses))

    def flush(self) -> None:
        if self._outbox:
            messages = self._outbox
            self._outbox = []
            self._outbox_bytes = 0
            self._sink.send(messages)

    def drained(self) -> None:
        """Resume catching up. Call this when the sink's queue has become empty."""
        if self.unsynced_count:
            self.hub.wake()

    def create(self, request: WatchCreateRequest, forbidden: str = "") -> None:
        """Create a watch. Always sends `created` before any event. `forbidden` is the reason if access is denied."""
        header = self.hub.header(self.hub.store.current_revision)
        reason = self._reason_to_refuse(request, forbidden)
        if reason:
            refusal = wire.CREATED + wire.CANCELED + wire.cancel_reason_field(reason)
            self._sink.send([header + wire.INVALID_ID + refusal])
            return

        watcher = Watcher(self, request.watch_id or self._allocate_id(), request)  # id 0 lets the server choose
        self._sink.send([header + watcher.id_field + wire.CREATED])
        self.watchers[watcher.watch_id] = watcher
        self.hub.admit(watcher)
        # A resumed watch is not cancelled here. `_catch_up` cancels it only if it may have missed an event.
        if watcher.next_revision < self.hub.store.compact_revision and not request.resumed:
            self.cancel_compacted(watcher)

    def _reason_to_refuse(self, request: WatchCreateRequest, forbidden: str) -> str | None:
        if request.start_revision < 0:
            return COMPACTED.message
        if forbidden:
            return forbidden
        first_key = request.key or _LOWEST_KEY
        # An empty `range_end` selects a single key, and a zero byte selects all keys from `key` on.
        has_end = request.range_end not in (b"", b"\0")
        if has_end and first_key >= request.range_end:
            return EMPTY_RANGE
        if request.watch_id and request.watch_id in self.watchers:
            return DUPLICATE_ID
        if len(self.watchers) >= self.hub.limits.watches_per_stream_max:
            return TOO_MANY
        needed_bytes = self.hub.watcher_bytes + _watcher_memory(request.key, request.range_end)
        is_full = needed_bytes > self.hub.store.responses.limit // 2
        return NO_MEMORY if is_full else None

    def _allocate_id(self) -> int:
        while self._next_id in self.watchers:
            self._next_id += 1
        watch_id = self._next_id
        self._next_id += 1
        return watch_id

    def cancel(self, watch_id: int, reason: str = "") -> None:
        """Cancel a watch and send `canceled`. As in etcd, an unknown id gets no response."""
        watcher = self.watchers.pop(watch_id, None)
        if watcher is not None:
            self.hub.remove(watcher)
            canceled = wire.CANCELED
            if reason:
                canceled += wire.cancel_reason_field(reason)
            self._sink.send([self.hub.header(self.hub.store.current_revision) + watcher.id_field + canceled])

    def cancel_compacted(self, watcher: Watcher) -> None:
        """Cancel a watcher whose next event is compacted. The response has the compact revision."""
        del self.watchers[watcher.watch_id]
        self.hub.remove(watcher)
        compacted = wire.compact_revision_field(self.hub.store.compact_revision)
        # The header has revision 0, so that the client cannot mistake it for the watcher's progress.
        self._sink.send([self.hub.header(0) + watcher.id_field + wire.CANCELED + compacted])

    def progress(self) -> None:
        """Respond to a progress request, but only if every watcher of the stream is synced (etcd#15220).

        Also stay silent if a watcher starts at a future revision, because the client would mistake the reported
        revision for that watcher's position (etcd#20221).
        """
        if not self.unsynced_count and not any(watcher.starts_in_future for watcher in self.watchers.values()):
            # The watch id -1 addresses all watchers of the stream.
            self._sink.send([self.hub.header(self.hub.revision) + wire.INVALID_ID])

    def notify_progress(self) -> None:
        """Send the periodic report to each synced watcher that asked for it and had no events since the last one."""
        header = self.hub.header(self.hub.revision)
        messages = []
        for watcher in self.watchers.values():
            if watcher.progress_notify and watcher.may_report_progress and not watcher.had_events:
                messages.append(header + watcher.id_field)
            watcher.had_events = False
        if messages:
            self._sink.send(messages)

    def notify_compaction(self) -> None:
        """Send progress to opted-in watchers after a compaction, so that they never resume from pruned revisions."""
        header = self.hub.header(self.hub.revision)
        for watcher in self.watchers.values():
            if watcher.compaction_progress and watcher.may_report_progress and not self.is_over_budget:
                self.queue(watcher, [header])
        self.flush()

    def close(self) -> None:
        """Remove all watchers. Call this when the client is gone."""
        for watcher in self.watchers.values():
            self.hub.remove(watcher)
        self.watchers.clear()
        self.hub.streams.discard(self)
        self.hub.starved.pop(self, None)
