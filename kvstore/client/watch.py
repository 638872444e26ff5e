"""One watch: its request, its position, and the buffer of its events. `WatchHub` connects it to the cluster.

If the stream breaks after the events of revision 7, the hub recreates the watch on another member at its
`next_revision`, which is 8. So no event is lost or repeated. Revisions of different clusters are comparable only after
a restore, so a watch is cancelled if it reaches a cluster that is behind it, or one that the client used earlier.

A slow consumer must neither use unbounded memory nor block the other watches. When its buffer is full, its watch is
cancelled on the server, and it is recreated once half of the buffer has been read. If one of its events has been
compacted by then, the consumer gets Compacted.

Every watch requests progress notifications, which advance `next_revision` while its keys are quiet. Only views send
progress requests, as older versions of etcd respond to them ahead of events that are still to come (etcd#15220).
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from typing import Final, Literal, Self, TypedDict

from kvstore.client.calls.statuses import name_denied_keys
from kvstore.client.errors import ClientError, Compacted
from kvstore.client.types import Bytes, Event, Header, WatchResponse, key_range
from kvstore.client.watch_hub import WatchHub
from kvstore.pb import kv_pb2, rpc_pb2

BUFFERED_EVENTS_MAX: Final = 4096  # per watch; the last response may exceed this limit


class WatchOptions(TypedDict, total=False):
    prefix: bool
    from_key: bool
    start_revision: int  # 0: from now on
    prev_kv: bool
    progress_notify: bool  # also deliver periodic progress notifications
    only: Literal["PUT", "DELETE"] | None


def watch_request(
    key: Bytes,
    range_end: Bytes | None = None,
    *,
    prefix: bool = False,
    from_key: bool = False,
    start_revision: int = 0,
    prev_kv: bool = False,
    progress_notify: bool = False,
    only: Literal["PUT", "DELETE"] | None = None,
) -> rpc_pb2.WatchCreateRequest:
    first, end = key_range(key, range_end, prefix, from_key)
    unwanted = {"PUT": rpc_pb2.WatchCreateRequest.NODELETE, "DELETE": rpc_pb2.WatchCreateRequest.NOPUT}
    return rpc_pb2.WatchCreateRequest(
        key=first,
        range_end=end,
        start_revision=start_revision,
        prev_kv=prev_kv,
        progress_notify=progress_notify,
        filters=[unwanted[only]] if only else [],
        fragment=True,  # let the server split a large revision across several messages
    )


class _Buffer:
    """The responses that the program has not read yet."""

    def __init__(self) -> None:
        self.responses: deque[WatchResponse] = deque()
        self.event_count = 0  # a response without events counts as one

    def push(self, response: WatchResponse) -> None:
        self.responses.append(response)
        self.event_count += len(response.events) or 1

    def pop(self) -> WatchResponse:
        response = self.responses.popleft()
        self.event_count -= len(response.events) or 1
        return response


class Watch:
    """A watch, returned by `Client.watch`. One consumer iterates over it to receive each `WatchResponse`.

    Iteration stops when the watch is closed. If the server cancels the watch, iteration raises `Compacted`,
    `WatchCanceled` or another `ClientError`.
    """

    def __init__(self, hub: WatchHub, request: rpc_pb2.WatchCreateRequest, timeout: float) -> None:
        self._hub = hub
        self._request = request
        self._timeout = timeout

        self._is_entered = False
        self._created = asyncio.Event()  # set once a member has created or refused the watch
        self._is_closed = False
        self._error: ClientError | None = None

        self._fragments: list[kv_pb2.Event] = []  # the events of a response that has arrived only in part
        self._buffer = _Buffer()
        self._arrived = asyncio.Event()  # wakes the consumer
        self._is_paused = False
        self._skips_puts_itself = False  # see `_needs_puts`

        self.was_permitted = False  # a member has created it, and none has refused it since
        self.cluster_id = 0  # the cluster that has last created it, whose revisions it counts
        self.next_revision = request.start_revision  # the first undelivered revision, or 0 until the server reports it

    async def __aenter__(self) -> Self:
        if self._is_entered:
            raise RuntimeError("a watch can be entered only once; call `watch` again")
        self._is_entered = True
        self._hub.add(self)
        try:
            async with asyncio.timeout(self._timeout):
                await self._created.wait()
        except TimeoutError:
            self.close()
            raise self._hub.resumption.timeout_error("no member created the watch", self._timeout) from None
        except asyncio.CancelledError:
            self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    @property
    def paused(self) -> bool:
        """Whether the watch has stopped receiving until the program has read more of its buffered events."""
        return self._is_paused

    def close(self) -> None:
        """Stop watching. What is already buffered can still be read."""
        if not self._is_closed:
            self._is_closed = True
            self._hub.remove(self)
            self._arrived.set()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> WatchResponse:
        while True:
            response = await self._next_response()
            if not (self._skips_puts_itself and response.events):
                return response
            if deletions := tuple(event for event in response.events if event.type == "DELETE"):
                return WatchResponse(response.header, deletions)

    async def _next_response(self) -> WatchResponse:
        while not self._buffer.responses:
            if self._error is not None:
                raise self._error
            if self._is_closed:
                raise StopAsyncIteration
            if not self._is_entered:
                raise RuntimeError("the watch has not been entered; use it in a `with` block")
            self._resume_if_room()
            self._arrived.clear()
            await self._arrived.wait()

        response = self._buffer.pop()
        if self._request.prev_kv:
            self._check_previous_values(response)
        self._resume_if_room()
        return response

    def _resume_if_room(self) -> None:
        has_room = self._buffer.event_count <= BUFFERED_EVENTS_MAX // 2
        if self._is_paused and has_room and not self._is_closed:
            self._is_paused = False
            self._hub.resume(self)

    def _check_previous_values(self, response: WatchResponse) -> None:
        """End the watch at an event that lacks its previous value, since it would look like the creation of its key."""
        changed: set[tuple[bytes, int]] = set()  # a transaction can create a key, and change it again
        for event in response.events:
            kv = event.kv
            had_value = event.type == "DELETE" or kv.create_revision < kv.mod_revision
            is_wanted = event.type == "DELETE" or not self._skips_puts_itself
            if is_wanted and had_value and event.prev_kv is None and (kv.key, kv.mod_revision) not in changed:
                reason = f"the previous value of the change at revision {kv.mod_revision} has been compacted"
                self._error = Compacted(reason, compact_revision=kv.mod_revision + 1)
                self._buffer = _Buffer()
                self.close()
                raise self._error
            changed.add((kv.key, kv.mod_revision))

    async def events(self) -> AsyncIterator[Event]:
        """Iterate over individual events instead of responses."""
        async for response in self:
            for event in response.events:
                yield event

    # ---- called by WatchHub ----

    def creation(self) -> rpc_pb2.WatchRequest:
        # Returns the request that creates this watch on a stream, at first and after each reconnect.
        self._fragments.clear()  # the server sends a partly received revision again

        request = rpc_pb2.WatchCreateRequest()
        request.CopyFrom(self._request)
        request.start_revision = self.next_revision
        request.progress_notify = True
        if self._skips_puts_itself:
            request.ClearField("filters")

        # etcd ignores the next three fields.
        request.ttls = True  # include TTLs in the events
        request.compaction_progress = True  # also notify of progress after each compaction
        # A compaction cancels a resumed watch only if it has removed events that this watch needs.
        request.resumed = self._created.is_set()
        return rpc_pb2.WatchRequest(create_request=request)

    def created(self, header: rpc_pb2.ResponseHeader) -> None:
        if self.next_revision == 0:  # the program asked to watch from now on
            self.next_revision = header.revision + 1
        self.cluster_id = header.cluster_id
        self._created.set()

    def failed(self, error: ClientError) -> None:
        name_denied_keys(error, self._request)
        self._error = error
        self._created.set()
        self._arrived.set()

    def received(self, message: rpc_pb2.WatchResponse) -> bool:
        """Buffer a response. Returns False if the hub must stop the watch until it resumes, as for a full buffer."""
        self._fragments.extend(message.events)
        if message.fragment:  # the rest of the response follows
            return True
        if self._needs_puts():
            self.next_revision = max(self.next_revision, self._fragments[0].kv.mod_revision)
            self._skips_puts_itself = self._is_paused = True
            self._arrived.set()  # the consumer recreates the watch
            return False
        self._finish_response(message)
        self._is_paused = self._buffer.event_count >= BUFFERED_EVENTS_MAX
        return not self._is_paused

    def _needs_puts(self) -> bool:
        """Whether a watch of deletions has received one without a previous value, and must read it again with the puts.

        Only they tell whether that value has been compacted, or the same transaction has created the key.
        """
        request = self._request
        if self._skips_puts_itself or not request.prev_kv or rpc_pb2.WatchCreateRequest.NOPUT not in request.filters:
            return False
        return not all(event.HasField("prev_kv") for event in self._fragments)

    def _finish_response(self, message: rpc_pb2.WatchResponse) -> None:
        """Move the new events from the fragments into the buffer, and advance `next_revision` past them."""
        events = tuple(Event.of(event) for event in self._fragments if event.kv.mod_revision >= self.next_revision)
        self._fragments.clear()

        is_progress = not message.events
        if events:
            self.next_revision = events[-1].kv.mod_revision + 1
        elif is_progress:
            self.next_revision = max(self.next_revision, message.header.revision + 1)

        is_requested_progress = is_progress and self._request.progress_notify
        if events or is_requested_progress:
            self._buffer.push(WatchResponse(Header.of(message.header), events))
            self._arrived.set()
