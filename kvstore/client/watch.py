"""Watches. All watches of a client share one stream, and resume on another member if it breaks.

WatchHub owns the stream. When it breaks, the hub connects to the next endpoint and recreates each watch at its
`next_revision`, the revision after the last fully delivered one, so no event is lost or repeated. Create responses are
matched to requests by order, because the id in a rejected creation is meaningless.

A slow consumer must neither use unbounded memory nor block the other watches. When its buffer is full, its watch is
cancelled on the server, and it is recreated once half of the buffer has been read. If one of its events has been
compacted by then, the consumer gets Compacted.

Every watch requests progress notifications, which advance `next_revision` while its keys are quiet. It does not send
progress requests, because older versions of etcd respond to them ahead of events that are still to come (etcd#15220).
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from types import TracebackType
from typing import Final, Literal, Self, TypedDict

from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.resumption import Resumption, requests_from
from kvstore.client.errors import ClientError, Compacted, WatchCanceled, from_status
from kvstore.client.types import Bytes, Event, Header, WatchResponse, key_range
from kvstore.errors import INVALID_AUTH_TOKEN, Code, KvError
from kvstore.pb import kv_pb2, rpc_pb2

BUFFERED_EVENTS_MAX: Final = 4096  # per watch; the last response may exceed this limit
EVERY_WATCH: Final = -1  # the watch ID of a progress notification that applies to all watches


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

    def __init__(self, hub: "WatchHub", request: rpc_pb2.WatchCreateRequest, timeout: float) -> None:
        self._hub = hub
        self._request = request
        self._timeout = timeout

        self._is_entered = False
        self._created = asyncio.Event()  # set once a member has created or refused the watch
        self._closed = False
        self._error: ClientError | None = None

        self._fragments: list[kv_pb2.Event] = []  # the events of a response that has arrived only in part
        self._buffer = _Buffer()
        self._arrived = asyncio.Event()  # wakes the consumer
        self._paused = False

        self.was_permitted = False  # a member has created it, and none has refused it since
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

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    @property
    def paused(self) -> bool:
        """Whether the watch has stopped receiving until the program has read more of its buffered events."""
        return self._paused

    def close(self) -> None:
        """Stop watching. What is already buffered can still be read."""
        if not self._closed:
            self._closed = True
            self._hub.remove(self)
            self._arrived.set()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> WatchResponse:
        while not self._buffer.responses:
            if self._error is not None:
                raise self._error
            if self._closed:
                raise StopAsyncIteration
            if not self._is_entered:
                raise RuntimeError("the watch has not been entered; use it in a `with` block")
            self._arrived.clear()
            await self._arrived.wait()

        response = self._buffer.pop()
        has_room = self._buffer.event_count <= BUFFERED_EVENTS_MAX // 2
        if self._paused and has_room and not self._closed:
            self._paused = False
            self._hub.resume(self)
        return response

    async def events(self) -> AsyncIterator[Event]:
        """Iterate over individual events instead of responses."""
        async for response in self:
            for event in response.events:
                yield event

    # ---- called by WatchHub ----

    def creation(self) -> rpc_pb2.WatchRequest:
        # Discard a partly received revision, because the server sends all of it again to the recreated watch.
        self._fragments.clear()
        request = rpc_pb2.WatchCreateRequest()
        request.CopyFrom(self._request)
        request.start_revision = self.next_revision
        request.progress_notify = True

        # etcd ignores the next three fields.
        request.ttls = True  # include TTLs in the events
        request.compaction_progress = True  # also notify of progress after each compaction
        # A compaction cancels a resumed watch only if it has removed events that this watch needs.
        request.resumed = self._created.is_set()
        return rpc_pb2.WatchRequest(create_request=request)

    def created(self, header: rpc_pb2.ResponseHeader) -> None:
        if self.next_revision == 0:  # the program asked to watch from now on
            self.next_revision = header.revision + 1
        self._created.set()

    def failed(self, error: ClientError) -> None:
        self._error = error
        self._created.set()
        self._arrived.set()

    def received(self, message: rpc_pb2.WatchResponse) -> bool:
        """Buffer a response. Returns False if the buffer is now full: the hub must then stop the watch."""
        self._fragments.extend(message.events)
        if message.fragment:  # the rest of the response follows
            return True
        self._finish_response(message)
        self._paused = self._buffer.event_count >= BUFFERED_EVENTS_MAX
        return not self._paused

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


class _Stream:
    """The state of one stream: its watch ids and unsent requests."""

    def __init__(self) -> None:
        self.outbox: asyncio.Queue[rpc_pb2.WatchRequest] = asyncio.Queue()
        self.creating: deque[Watch] = deque()  # the watches that await a create response, in request order
        self.by_id: dict[int, Watch] = {}

    def create(self, watch: Watch) -> None:
        self.creating.append(watch)
        self.outbox.put_nowait(watch.creation())

    def deliver(self, watch_id: int, message: rpc_pb2.WatchResponse) -> None:
        has_room = self.by_id[watch_id].received(message)
        if not has_room:
            self.cancel(watch_id)

    def cancel(self, watch_id: int) -> None:
        self.by_id.pop(watch_id, None)
        self.outbox.put_nowait(rpc_pb2.WatchRequest(cancel_request=rpc_pb2.WatchCancelRequest(watch_id=watch_id)))

    def forget(self, watch: Watch) -> None:
        watch_ids = [watch_id for watch_id, other in self.by_id.items() if other is watch]
        for watch_id in watch_ids:
            self.cancel(watch_id)


class WatchHub:
    """Runs all watches of a client on one stream."""

    def __init__(self, pool: EndpointPool, dial_timeout: float) -> None:
        self._pool = pool
        self._dial_timeout = dial_timeout
        self._watches: list[Watch] = []
        self._stream: _Stream | None = None
        self._task: asyncio.Task[None] | None = None
        self.resumption = Resumption(pool)

    def add(self, watch: Watch) -> None:
        self._watches.append(watch)
        if self._stream is not None:
            self._stream.create(watch)
        if self._task is None:
            self.resumption = Resumption(self._pool)
            self._task = asyncio.create_task(self._run(), name="watch stream")
            self._task.add_done_callback(self._report_crash)

    def resume(self, watch: Watch) -> None:
        if self._stream is not None:
            self._stream.create(watch)

    def remove(self, watch: Watch) -> None:
        if watch in self._watches:
            self._watches.remove(watch)
        if self._stream is not None:
            self._stream.forget(watch)
        if not self._watches and self._task is not None:
            self._task.cancel()
            self._task = self._stream = None

    async def close(self) -> None:
        task = self._task
        for watch in list(self._watches):
            watch.close()
        if task is not None:
            task.cancel()  # the task may still be running if the server has cancelled the last watch
            with suppress(asyncio.CancelledError):
                await task

    def _report_crash(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self._fail_all(ClientError(f"watch stream: {error}"))

    async def _run(self) -> None:
        permanent_error = await self.resumption.run(self._run_stream, self._dial_timeout)
        self._fail_all(permanent_error)

    async def _run_stream(self, endpoint: Endpoint) -> None:
        """Run all watches on one stream until it ends."""
        stream = self._stream = _Stream()
        for watch in self._watches:
            if not watch.paused:
                stream.create(watch)

        call = endpoint.watch.Watch(requests_from(stream.outbox), metadata=self.resumption.metadata)
        try:
            async with aclosing(self.resumption.messages(call)) as messages:
                async for message in messages:
                    # `_dispatch` raises if the token was refused, so such a message does not count as a success.
                    self._dispatch(stream, message)
                    self.resumption.succeeded()
        finally:
            if self._stream is stream:
                self._stream = None

    def _dispatch(self, stream: _Stream, message: rpc_pb2.WatchResponse) -> None:
        if message.created and stream.creating:
            self._handle_create_response(stream, stream.creating.popleft(), message)
        elif message.watch_id == EVERY_WATCH:
            for watch_id in list(stream.by_id):
                stream.deliver(watch_id, message)
        elif message.watch_id not in stream.by_id:
            return  # the watch has been closed or paused meanwhile
        elif message.canceled:
            self._fail(stream.by_id.pop(message.watch_id), _cancellation_error(message))
        else:
            stream.deliver(message.watch_id, message)

    def _handle_create_response(self, stream: _Stream, watch: Watch, message: rpc_pb2.WatchResponse) -> None:
        if message.canceled:
            self._raise_if_token_refused(watch, _parse_refusal(message.cancel_reason))
            self._fail(watch, _cancellation_error(message))
        elif watch in self._watches:
            stream.by_id[message.watch_id] = watch
            watch.was_permitted = True
            watch.created(message.header)
        else:  # the program has closed the watch meanwhile
            stream.cancel(message.watch_id)

    def _raise_if_token_refused(self, watch: Watch, error: KvError) -> None:
        """Raise if the watch was refused for its token. The hub then logs in, and resumes on a new stream."""
        credentials = self._pool.credentials
        if credentials is None:
            return

        # etcd 3.5.1 reports an expired token as a missing permission.
        if error.code is Code.PERMISSION_DENIED and watch.was_permitted:
            error = INVALID_AUTH_TOKEN
            watch.was_permitted = False  # retry only once: a refusal with the new token is genuine
        if credentials.refused(error):
            raise from_status(error.code, error.message, mutation=False)

    def _fail(self, watch: Watch, error: ClientError) -> None:
        watch.failed(error)
        if watch in self._watches:
            self._watches.remove(watch)

    def _fail_all(self, error: ClientError) -> None:
        for watch in list(self._watches):
            self._fail(watch, error)
        self._task = None


def _parse_refusal(reason: str) -> KvError:
    """Parse the reason for a rejected watch, such as "rpc error: code = PermissionDenied desc = TEXT"."""
    head, _, text = reason.partition(" desc = ")
    name = head.removeprefix("rpc error: code = ")
    codes = {code.go_name: code for code in Code}
    return KvError(codes.get(name, Code.UNKNOWN), text)


def _cancellation_error(message: rpc_pb2.WatchResponse) -> ClientError:
    if message.compact_revision:
        return Compacted(
            message.cancel_reason or "etcdserver: mvcc: required revision has been compacted",
            compact_revision=message.compact_revision,
        )
    return WatchCanceled(message.cancel_reason or "the server cancelled the watch")
