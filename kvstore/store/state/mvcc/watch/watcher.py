"""The state of one watch (Watcher), and of the client's stream that carries it (StreamState).

A watcher is *synced* while it is up to date and gets new events as they are applied. If its stream has too many bytes
queued, it becomes *unsynced*, and catches up once the queue has drained.
"""

from typing import Final, Protocol, final

from kvstore.common.key_ranges import range_bounds
from kvstore.pb.rpc_pb2 import WatchCreateRequest
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.watch import encoding as wire
from kvstore.store.state.mvcc.watch.limits import WatchLimits

LOWEST_KEY: Final = b"\0"  # stands in for an empty key in a request


class WatchSink(Protocol):
    """The destination of responses: a Stream of kvstore.rpc, or a test double."""

    @property
    def queued_bytes(self) -> int: ...

    def send(self, messages: list[bytes]) -> None: ...


def watcher_memory(key: bytes, range_end: bytes) -> int:
    """Estimate the memory that a watcher takes."""
    return 1024 + 2 * (len(key) + len(range_end))


@final
class Watcher:
    """One watch on a stream."""

    __slots__ = (
        "had_events",
        "id_field",
        "key",
        "next_revision",
        "progress_notify",
        "range_end",
        "removed",
        "stream",
        "survives_compaction",
        "synced",
        "variant",
        "watch_id",
    )

    def __init__(self, stream: StreamState, watch_id: int, request: WatchCreateRequest, current_revision: int) -> None:
        self.stream = stream
        self.watch_id = watch_id
        self.id_field = wire.id_field(watch_id)  # the encoded id; the rest of a response is shared with others
        self.key = request.key or LOWEST_KEY
        self.range_end = request.range_end
        # The first revision that the watcher still needs. It has all earlier events, or did not request them. A request
        # without a start revision watches from now on.
        self.next_revision = request.start_revision or current_revision + 1
        self.variant = wire.variant_of(request)  # the options that affect how events are encoded, as bits
        self.progress_notify = request.progress_notify
        # If set, a compaction cancels the watcher only if the watcher would miss an event.
        self.survives_compaction = request.compaction_progress or request.resumed
        self.synced = False
        self.removed = False  # cancelled, or its stream is closed
        self.had_events = False  # whether the watcher has had events since the last periodic progress report

    @property
    def bounds(self) -> tuple[bytes, bytes | None]:
        return range_bounds(self.key, self.range_end)


@final
class StreamState:
    """The watchers of one stream, and the responses that wait to be sent on it."""

    def __init__(self, sink: WatchSink, store: MvccStore, limits: WatchLimits) -> None:
        self.sink = sink
        self._store = store
        self._limits = limits
        self.watchers: dict[int, Watcher] = {}  # by watch id
        self.unsynced_count = 0
        self._outbox: list[bytes] = []
        self._outbox_bytes = 0

    @property
    def is_over_budget(self) -> bool:
        """Whether too much is queued for the client. While the member is short of memory, any backlog is too much."""
        queued = self.sink.queued_bytes
        if queued and self._store.responses.is_tight:
            return True
        return queued + self._outbox_bytes > self._limits.stream_bytes_max

    @property
    def has_room_to_catch_up(self) -> bool:
        """Whether the queue has drained enough for the stream's unsynced watchers to catch up."""
        if self.is_over_budget:
            return False
        return self.sink.queued_bytes + self._outbox_bytes <= self._limits.stream_bytes_resume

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
            self.sink.send(messages)
