"""The HTTP/2 stream of a call that a task serves.

    client -> on_data -> inbox -> the task -> write, finish -> the connection's outbox -> client

A call ends in one of three ways:

    finish   the task has a result; its status is sent
    stop     the server fails the call; the error is sent, and the task is cancelled
    closed   the client has reset the stream or disconnected; nothing is sent, and the task is cancelled
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, final

from kvstore.errors import KvError
from kvstore.rpc.http2.outbox import OK, RESPONSE
from kvstore.rpc.server.base import DEADLINE_EXCEEDED
from kvstore.rpc.server.connection.request_parsing import CUT_MESSAGE, NO_TIMEOUT, RequestHead, failure_response
from kvstore.rpc.server.connection.routing import ServerStream
from kvstore.rpc.server.handlers.inbox import Inbox
from kvstore.rpc.server.session import ServerSession
from kvstore.rpc.wire import metadata
from kvstore.rpc.wire.deadlines import NO_BUCKET
from kvstore.rpc.wire.framing import Deframer, frame, prefix_of
from kvstore.rpc.wire.metadata import Headers

WRITE_AHEAD_BYTES: Final = 64 * 1024  # writes block once this many bytes are queued on the stream


@final
class HandlerStream(ServerStream):
    """One call. `handler` is the method's `grpc.RpcMethodHandler`, and `serve` is what the call's task runs."""

    def __init__(
        self,
        session: ServerSession,
        stream_id: int,
        head: RequestHead,
        *,
        handler: Any,
        message_bytes_max: int,
        serve: Callable[[HandlerStream], Coroutine[Any, Any, None]],
    ) -> None:
        shared = session.shared
        unread_bytes_max = shared.options.stream_unread_bytes_max
        self.inbox = Inbox(handler.request_deserializer, unread_bytes_max, is_unary=not handler.request_streaming)
        self.head = head
        self.session = session
        self.has_sent_headers = False
        self.is_closed = False  # the HTTP/2 stream is closed, so nothing more can be sent
        self.is_ended = False  # the call is over: its status is queued, or the stream has closed without one
        self._stream_id = stream_id
        self._deframer = Deframer(message_bytes_max, head.encoding)
        self._serialize = handler.response_serializer
        self._write_waiter: asyncio.Future[None] | None = None
        self._serve = serve
        self._task: asyncio.Task[None] | None = None

        shared.calls_open += 1
        self.deadline = head.deadline(shared.loop)
        self._deadline_bucket = NO_BUCKET  # the handle with which the deadline is removed
        if self.deadline != NO_TIMEOUT:
            self._deadline_bucket = shared.deadlines.add(self, self.deadline)
        if not self.inbox.is_unary:
            self._start_task()  # a unary call starts only when its request is complete

    def _start_task(self) -> None:
        if self._task is None:
            self._task = self.session.shared.loop.create_task(self._serve(self))

    # Receiving

    def on_data(self, data: bytes, is_last: bool) -> None:
        """Split the client's data into messages, and pass them to the inbox."""
        if self.is_ended:
            return

        inbox = self.inbox
        inbox.is_complete = is_last
        try:
            messages = self._deframer.feed(data) if data else []
            if is_last and not self._deframer.is_between_messages:
                raise CUT_MESSAGE.fresh()
            if inbox.is_unary or self._deframer.buffered_bytes or self.session.uploads.by_stream:
                self._count_upload(messages)

            may_bypass_queue = len(messages) == 1 and not is_last
            if may_bypass_queue and inbox.offer(messages[0]):
                return
            inbox.add(messages)
        except KvError as error:
            self.stop(error)
            return

        if is_last:
            self._start_task()

    def _count_upload(self, new_messages: list[bytes]) -> None:
        """Update the memory that this stream holds for an upload, which is a request that has not fully arrived."""
        size = self._deframer.memory_bytes  # the incomplete message, if there is one
        if self.inbox.is_unary and not self.inbox.is_complete:
            # Even a complete message stays buffered until the client has finished sending.
            size += self.inbox.unread_bytes + sum(map(len, new_messages))
        self.session.uploads.set_bytes(self._stream_id, size)

    # Sending

    async def write(self, message: Any) -> None:
        """Queue a message, and wait while the client is too far behind."""
        self.send(message)
        session = self.session
        while not self.is_closed and session.outbox.queued_bytes_of(self._stream_id) > WRITE_AHEAD_BYTES:
            self._write_waiter = session.shared.loop.create_future()
            session.watch_queue(self._stream_id, self)
            await self._write_waiter

    def drained(self) -> None:
        """Called by the session when this stream's queue is empty."""
        if self._write_waiter is not None and not self._write_waiter.done():
            self._write_waiter.set_result(None)

    def send(self, message: Any) -> None:
        """Queue a message without waiting."""
        body = message if self._serialize is None else self._serialize(message)
        self.send_headers()
        outbox = self.session.outbox
        if len(body) > WRITE_AHEAD_BYTES:
            # Joining a large message with its length prefix would double its memory.
            outbox.send_data(self._stream_id, prefix_of(body))
            outbox.send_data(self._stream_id, body)
        else:
            outbox.send_data(self._stream_id, frame(body))
        self.session.schedule_flush()

    def send_headers(self, initial: Headers = ()) -> None:
        """Send the response headers, unless they have been sent already."""
        if not self.has_sent_headers:
            self.has_sent_headers = True
            self.session.outbox.send_headers(self._stream_id, (*RESPONSE, *initial))
            self.session.schedule_flush()

    # Ending

    def finish(self, error: KvError | None, trailers: Headers = ()) -> None:
        """Send the status. Does nothing if the call has already ended."""
        if self.is_ended:
            return
        self._mark_ended()
        if self.is_closed:
            return

        session = self.session
        stream_id = self._stream_id
        if self.has_sent_headers:
            status = OK if error is None else tuple(metadata.status_headers(error))
        else:
            # A trailers-only response has the HTTP headers and the status in one block.
            status = (*RESPONSE, *OK) if error is None else failure_response(error)
        session.outbox.end_stream(stream_id, (*status, *trailers))
        session.schedule_flush()

    def stop(self, error: KvError) -> None:
        """Fail the call and cancel its task."""
        self.finish(error)
        if self._task is not None:
            self._task.cancel()

    def expire(self) -> None:
        """Called when the client's deadline has passed."""
        self.stop(DEADLINE_EXCEEDED)

    def closed(self) -> None:
        """Called by the session when the HTTP/2 stream has closed, also after `finish` or `stop`."""
        self.is_closed = True
        self.inbox.is_complete = True
        if not self.is_ended:
            self._mark_ended()
        if self._task is not None:
            self._task.cancel()

    def _mark_ended(self) -> None:
        """Release the call's deadline and buffers."""
        self.is_ended = True
        shared = self.session.shared
        shared.calls_open -= 1
        shared.deadlines.remove(self, self._deadline_bucket)
        self.inbox.unread.clear()
        self._deframer.discard()
