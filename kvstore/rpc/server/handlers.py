"""Run grpc.aio-style handlers (coroutines and async generators) on the native server, with one task per call.

As with grpc.aio, a handler sees its call as a ServicerContext. Behind it, a HandlerStream holds the received messages,
the status and the waiting readers and writers.
"""

import asyncio
import inspect
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import aclosing, nullcontext
from typing import Any, Final, NoReturn, final

import grpc
import grpc.aio
import structlog

from kvstore.errors import Code, KvError
from kvstore.rpc.http2.outbox import OK, RESPONSE
from kvstore.rpc.server.base import DEADLINE_EXCEEDED
from kvstore.rpc.server.generated import behaviour_of
from kvstore.rpc.server.request_parsing import (
    CUT_MESSAGE,
    NO_MESSAGE,
    NO_TIMEOUT,
    SECOND_MESSAGE,
    RequestHead,
    failure_response,
)
from kvstore.rpc.server.session import Method, ServerSession, ServerStream
from kvstore.rpc.wire import metadata
from kvstore.rpc.wire.deadlines import NO_BUCKET
from kvstore.rpc.wire.framing import Deframer, frame, prefix_of
from kvstore.rpc.wire.metadata import Headers

log = structlog.get_logger(__name__)

EOF: Final[Any] = grpc.aio.EOF  # type: ignore[attr-defined]  # missing in the stubs
WRITE_AHEAD_BYTES: Final = 64 * 1024  # writes block once this many bytes are queued on the stream


@final
class HandlerMethod(Method):
    def __init__(self, handler: Any, bytes_max: int, path: str) -> None:
        self.handler = handler
        self.bytes_max = bytes_max
        self.path = path
        self.is_stream = handler.request_streaming or handler.response_streaming
        self.behaviour = behaviour_of(handler)  # grpc's term for the function that serves the call

    def open(self, session: ServerSession, stream_id: int, request: RequestHead) -> ServerStream:
        if self.is_stream:
            session.streams_begun += 1
        return HandlerStream(self, session, stream_id, request)


@final
class HandlerStream(ServerStream):
    """One call of a handler."""

    def __init__(self, method: HandlerMethod, session: ServerSession, stream_id: int, head: RequestHead) -> None:
        self.method = method
        self.head = head
        self.session = session
        self.has_sent_headers = False
        self.is_closed = False  # the HTTP/2 stream is closed, so nothing more can be sent
        self.is_ended = False  # the call is over: its status is queued, or the stream has closed without one
        self.done_callbacks: list[Callable[[], None]] = []
        # If set, this callback may take a received message directly, so that the handler's task need not wake up.
        self.consumer: Callable[[bytes], bool] | None = None
        self._stream_id = stream_id
        self._deframer = Deframer(method.bytes_max, head.encoding)
        self._unread: deque[bytes] = deque()  # received, but not yet read by the handler
        self._unread_bytes = 0
        self._half_closed = False  # the client has finished sending
        self._read_waiter: asyncio.Future[None] | None = None
        self._write_waiter: asyncio.Future[None] | None = None
        self._task: asyncio.Task[None] | None = None  # runs the handler; starts after a unary request is complete
        self._deadline_bucket = NO_BUCKET  # the handle with which the deadline is removed

        shared = session.shared
        shared.calls_open += 1
        self.deadline = head.deadline(shared.loop)
        if self.deadline != NO_TIMEOUT:
            self._deadline_bucket = shared.deadlines.add(self, self.deadline)
        if method.handler.request_streaming:
            self._start_handler()

    # ServerStream

    def on_data(self, data: bytes, is_last: bool) -> None:
        if self.is_ended:
            return

        self._half_closed = is_last
        try:
            messages = self._deframer.feed(data) if data else []
            if is_last and not self._deframer.is_between_messages:
                raise CUT_MESSAGE.fresh()

            is_unfinished_unary_request = self._task is None and not is_last
            if is_unfinished_unary_request:
                # Even a complete unary request stays buffered until its stream ends, so it counts as an upload.
                complete_bytes = self._unread_bytes + sum(map(len, messages))
                self.session.set_upload_bytes(self._stream_id, self._deframer.memory_bytes + complete_bytes)
            elif self._deframer.buffered_bytes or self.session.uploads:
                # Count an incomplete message as an upload, or release one that was counted before.
                self.session.set_upload_bytes(self._stream_id, self._deframer.memory_bytes)

            may_be_offered = len(messages) == 1 and not is_last
            if may_be_offered and self._offer(messages[0]):
                return
            self._enqueue(messages)
        except KvError as error:
            self.stop(error)
            return

        if not self.method.handler.request_streaming and self._half_closed:
            if not self._unread:
                self.stop(NO_MESSAGE)
            elif self._task is None:
                self._start_handler()
        if self._read_waiter is not None and not self._read_waiter.done():
            self._read_waiter.set_result(None)

    def _offer(self, message: bytes) -> bool:
        """Offer a message to `consumer`, and return whether it took the message.

        The offer is made only while the handler is waiting to read, so that messages stay in order.
        """
        if self._read_waiter is None or self._read_waiter.done():
            return False
        return self.consumer is not None and self.consumer(message)

    def _enqueue(self, messages: list[bytes]) -> None:
        self._unread.extend(messages)
        self._unread_bytes += sum(map(len, messages))
        if len(self._unread) > 1 and not self.method.handler.request_streaming:
            raise SECOND_MESSAGE.fresh()
        if self._unread_bytes > self.session.shared.options.stream_unread_bytes_max:
            raise KvError(Code.RESOURCE_EXHAUSTED, "grpc: the client is sending faster than the handler reads")

    def drained(self) -> None:
        if self._write_waiter is not None and not self._write_waiter.done():
            self._write_waiter.set_result(None)

    def closed(self) -> None:
        self.is_closed = True
        if not self.is_ended:
            self._mark_ended()
        if self._task is not None:
            self._task.cancel()

    def stop(self, error: KvError) -> None:
        self.finish(error)
        if self._task is not None:
            self._task.cancel()

    def expire(self) -> None:
        self.stop(DEADLINE_EXCEEDED)

    # For the context

    async def read(self) -> Any:
        """Return the next deserialized message, or EOF after the last one."""
        while not self._unread:
            if self._half_closed or self.is_closed:
                return EOF
            self._read_waiter = asyncio.get_running_loop().create_future()
            await self._read_waiter

        message = self._unread.popleft()
        self._unread_bytes -= len(message)
        deserializer = self.method.handler.request_deserializer
        return message if deserializer is None else deserializer(message)

    async def write(self, message: Any) -> None:
        self._send(message)
        session = self.session
        while not self.is_closed and session.outbox.queued_bytes_of(self._stream_id) > WRITE_AHEAD_BYTES:
            self._write_waiter = session.shared.loop.create_future()
            session.watch_queue(self._stream_id, self)
            await self._write_waiter

    def _send(self, message: Any) -> None:
        serializer = self.method.handler.response_serializer
        body = message if serializer is None else serializer(message)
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

    def _mark_ended(self) -> None:
        """Release the call's deadline and buffers, and run its done callbacks."""
        self.is_ended = True
        shared = self.session.shared
        shared.calls_open -= 1
        shared.deadlines.remove(self, self._deadline_bucket)
        self._unread.clear()
        self._deframer.discard()
        done_callbacks = self.done_callbacks
        self.done_callbacks = []
        for callback in done_callbacks:
            callback()

    # The task

    def _start_handler(self) -> None:
        self._task = self.session.shared.loop.create_task(self._run())

    async def _run(self) -> None:
        # To avoid a reference cycle, only the task holds the context. Cycles are freed by the garbage collector, which
        # blocks the event loop for 20 to 50 ms.
        context = ServicerContext(self)
        try:
            await self._call_handler(context)
            self.finish(context.error(), context.trailers)
        except grpc.aio.AbortError:
            self.finish(context.error(), context.trailers)
        except asyncio.CancelledError:
            if not self.is_closed and not self.is_ended:
                self.finish(KvError(Code.CANCELLED, "the call was cancelled by its handler"))
            raise
        except KvError as error:
            self.finish(error, context.trailers)
        except Exception as error:  # a bug in a handler must not leave its caller waiting
            if self.is_ended:
                return
            log.exception("handler failed", method=self.method.path)
            status = context.error()
            code = Code.UNKNOWN if status is None else status.code
            self.finish(KvError(code, f"Unexpected {type(error)}: {error}"), context.trailers)

    async def _call_handler(self, context: "ServicerContext") -> None:
        """Call the handler, and send what it returns or yields."""
        handler = self.method.handler
        request: Any = self._requests() if handler.request_streaming else await self.read()
        result = self.method.behaviour(request, context)
        if handler.response_streaming:
            if inspect.isasyncgen(result) or isinstance(result, AsyncIterator):
                await self._send_all(context, result)
            else:  # the handler uses context.write
                await result
            if context.error() is None:
                self.send_headers()
            return

        if inspect.isawaitable(result):
            result = await result
        if context.error() is None:
            self._send(result)

    async def _send_all(self, context: "ServicerContext", responses: Any) -> None:
        closing = aclosing(responses) if hasattr(responses, "aclose") else nullcontext()
        async with closing:
            async for response in responses:
                await context.write(response)

    async def _requests(self) -> AsyncIterator[Any]:
        while (message := await self.read()) is not EOF:
            yield message


@final
class ServicerContext:
    """Implements the interface of grpc.aio's ServicerContext."""

    def __init__(self, stream: HandlerStream) -> None:
        self.trailers: Headers = ()
        self._stream = stream
        self._code: Any = None  # a grpc.StatusCode, or whatever `set_code` was given
        self._details = ""
        self._is_aborted = False

    def offer_to(self, consumer: Callable[[bytes], bool]) -> None:
        """Pass each message directly to `consumer`, so that no task has to wake up. grpc.aio lacks this.

        If `consumer` returns False, the handler reads the message as usual.
        """
        self._stream.consumer = consumer

    def slow_down(self) -> None:
        """See `Rpc.slow_down`. grpc.aio has no such method."""
        self._stream.session.slow_down()

    # About the call

    def invocation_metadata(self) -> metadata.Metadata:
        return metadata.decode(self._stream.head.headers)

    def peer(self) -> str:
        return self._stream.session.peer

    def peer_identities(self) -> Iterable[bytes] | None:
        key = self.peer_identity_key()
        return None if key is None else self.auth_context()[key]

    def peer_identity_key(self) -> str | None:
        properties = self.auth_context()
        for key in ("x509_subject_alternative_name", "x509_common_name"):
            if key in properties:
                return key
        return None

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        return self._stream.session.auth_context()

    def time_remaining(self) -> float | None:
        deadline = self._stream.deadline
        if deadline == NO_TIMEOUT:
            return None
        return max(0.0, deadline - asyncio.get_running_loop().time())

    def cancelled(self) -> bool:
        return self._stream.is_closed

    def done(self) -> bool:
        return self._stream.is_ended

    def is_active(self) -> bool:
        return not self._stream.is_ended

    def add_done_callback(self, callback: Callable[["ServicerContext"], None]) -> None:
        self._stream.done_callbacks.append(lambda: callback(self))

    # Messages

    async def read(self) -> Any:
        self._check_active()
        return await self._stream.read()

    async def write(self, message: Any) -> None:
        self._check_active()
        await self._stream.write(message)

    # Status and metadata

    async def send_initial_metadata(self, initial_metadata: Any) -> None:
        self._check_active()
        if self._stream.has_sent_headers:
            raise grpc.aio.UsageError("Send initial metadata failed: already sent")
        self._stream.send_headers(metadata.encode(initial_metadata))

    def set_trailing_metadata(self, trailing_metadata: Any) -> None:
        self.trailers = metadata.encode(trailing_metadata)

    def trailing_metadata(self) -> metadata.Metadata:
        return metadata.decode(self.trailers)

    def set_code(self, code: Any) -> None:
        self._code = code

    def set_details(self, details: str) -> None:
        self._details = details

    def code(self) -> Any:
        return Code.OK.value if self._code is None else self._code

    def details(self) -> str:
        return self._details

    def set_compression(self, compression: Any) -> None:
        """Do nothing. Responses are never compressed, and a client cannot require compression."""

    def disable_next_message_compression(self) -> None:
        """Do nothing, since responses are never compressed."""

    async def abort(self, code: Any, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        """Send the status immediately and raise AbortError, which the handler must not catch."""
        if self._is_aborted:
            raise grpc.aio.UsageError("Abort already called!")

        self._is_aborted = True
        self._code = code
        self._details = details
        if trailing_metadata:
            self.set_trailing_metadata(trailing_metadata)
        if self.error() is None:
            self._code = grpc.StatusCode.UNKNOWN  # an abort is never a success, whatever its code says
        self._stream.finish(self.error(), self.trailers)
        raise grpc.aio.AbortError("Locally aborted.")

    async def abort_with_status(self, status: Any) -> NoReturn:
        await self.abort(status.code, status.details, status.trailing_metadata)

    def error(self) -> KvError | None:
        """Return the status that the handler has set, or None for OK."""
        code = self._code
        if isinstance(code, grpc.StatusCode):
            code, _name = code.value
        if code is None or code == Code.OK.value:
            return None
        if isinstance(code, int) and code in Code.__members__.values():
            return KvError(Code(code), self._details)
        return KvError(Code.UNKNOWN, self._details)

    def _check_active(self) -> None:
        if self._is_aborted:
            raise grpc.aio.AbortError("Locally aborted.")
        if self._stream.is_ended:
            raise grpc.aio.UsageError("RPC already finished.")
