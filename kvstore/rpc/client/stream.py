"""The state of one call on a connection, from its headers to its status.

A stream waits for a connection, and is retried once if the server refuses it unprocessed. It finishes exactly once: by
the server's status, a reset, a lost connection, its deadline, or cancellation.

Finishing has two steps. `is_transfer_done` is set when nothing more is sent or received, and `code` is set when the
caller may see the status. They usually coincide. But if a server sends three messages and its status at once, the
transfer is done at once, and `code` stays None until the caller has read the third message.

Several tasks may wait for the same stream, and cancelling one must not affect the others. Each therefore waits for its
own future, and all of these are resolved together.
"""

import asyncio
import functools
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, final

from kvstore.errors import Code, KvError
from kvstore.rpc.client.nghttp2 import ErrorCode, Headers
from kvstore.rpc.client.sending import ClientSending
from kvstore.rpc.client.status import DEADLINE, NO_MESSAGE, TWO_MESSAGES, Status
from kvstore.rpc.lazy_log import LazyLogger
from kvstore.rpc.wire import framing, metadata
from kvstore.rpc.wire.deadlines import NO_BUCKET, Deadlines
from kvstore.rpc.wire.framing import IDENTITY, PREFIX_BYTES, Deframer
from kvstore.rpc.wire.metadata import ENTRY_BYTES, size_of

log = LazyLogger(__name__)

FINISHED: Final = "RPC already finished."
LOCALLY_CANCELLED: Final = "Locally cancelled by application!"
TAKEN_BYTES_MAX: Final = 64 * 1024  # bytes that the caller may read before they are acknowledged to the peer
TIMEOUT_BYTES_MAX: Final = 64  # an upper bound on the size of the grpc-timeout header
OK: Final = Code.OK  # a constant, because looking up a member of an enum is slow

# Cached, because callers nearly always use the same few timeouts.
encode_timeout: Final = functools.lru_cache(maxsize=256)(metadata.encode_timeout)


@final
@dataclass(slots=True, kw_only=True, eq=False)
class Method:
    """What all calls of a method on one channel have in common."""

    path: str
    fixed_headers: Headers  # the request headers that are always the same
    fixed_header_bytes: int
    serialize: Callable[[Any], bytes] | None
    deserialize: Callable[[bytes], Any] | None
    receive_bytes_max: int  # the size limit of one response message
    loop: asyncio.AbstractEventLoop
    deadlines: Deadlines
    start_call: Callable[["Stream"], None]  # assigns a stream to a connection, or queues it until there is one
    waiting: dict["Stream", None]  # the channel's streams that are waiting for a connection


class Stream(ABC):
    __slots__ = (
        "body",
        "callbacks",
        "code",
        "deadline",
        "deadline_bucket",
        "deframer",
        "details",
        "fails_fast",
        "has_retried",
        "has_waited",
        "header_waiters",
        "is_half_closed",
        "is_locally_cancelled",
        "is_transfer_done",
        "metadata_headers",
        "method",
        "request_encoding",
        "response_encoding",
        "response_headers",
        "sender_task",
        "session",
        "stream_id",
        "timeout",
        "trailers",
        "waiters",
    )

    def __init__(
        self, method: Method, timeout: float | None, metadata_headers: Headers, wait_for_ready: bool, compression: str
    ) -> None:
        """With `wait_for_ready`, the call keeps waiting after a failed connection attempt instead of failing."""
        self.method = method
        self.timeout = timeout
        self.metadata_headers = metadata_headers
        self.fails_fast = not wait_for_ready
        self.request_encoding = compression
        self.body: bytes | None = None  # the framed request, if the call has a single request
        self.session: ClientSending[Stream] | None = None  # None while the call waits for a connection
        self.stream_id = 0
        self.deadline_bucket = NO_BUCKET  # the handle with which the deadline is removed
        self.deadline = 0.0
        self.response_headers: Headers | None = None
        self.trailers: Headers = ()
        self.code: Code | None = None  # the final status code; None until the caller can see it
        self.details = ""
        self.is_transfer_done = False  # nothing more is sent or received
        self.is_half_closed = False  # the client has finished sending
        self.is_locally_cancelled = False
        self.has_waited = False  # the call was queued or retried, so a part of its timeout is used up
        self.has_retried = False
        self.response_encoding = IDENTITY
        # The following are created on first use, because most calls need few of them.
        self.deframer: Deframer | None = None
        self.waiters: list[asyncio.Future[None]] | None = None
        self.header_waiters: list[asyncio.Future[None]] | None = None
        self.callbacks: list[Callable[[], None]] | None = None  # called when the call finishes
        self.sender_task: asyncio.Task[None] | None = None  # the task that sends what the caller's iterator yields

    # For the caller's side

    def start(self) -> None:
        method = self.method
        timeout = self.timeout
        if timeout is not None:
            if timeout <= 0:
                self.end(*DEADLINE)
                return
            self.deadline = method.loop.time() + timeout
            self.deadline_bucket = method.deadlines.add(self, self.deadline)
        method.start_call(self)

    def waiter(self) -> "asyncio.Future[None]":
        """Return a future for the next event: connected, message received, writable, or finished."""
        future = self.method.loop.create_future()
        if self.waiters is None:
            self.waiters = [future]
        else:
            self.waiters.append(future)
        return future

    def header_waiter(self) -> "asyncio.Future[None]":
        """Return a future that resolves when the response headers arrive or the call finishes."""
        future = self.method.loop.create_future()
        if self.header_waiters is None:
            self.header_waiters = []
        self.header_waiters.append(future)
        return future

    def cancel(self, details: str = LOCALLY_CANCELLED) -> bool:
        if self.code is not None:
            return False
        self.is_locally_cancelled = True
        self.reset_and_end(Code.CANCELLED, details)
        return True

    def error(self) -> BaseException:
        """Return the exception for callers that wait for this failed call."""
        if self.is_locally_cancelled:
            return asyncio.CancelledError()

        from kvstore.rpc.client.grpc_types import STATUS, AioRpcError, metadata_of

        assert self.code is not None
        return AioRpcError(
            STATUS[self.code],
            metadata_of(self.response_headers),
            metadata_of(self.trailers),
            self.details,
            self.debug_string(),
        )

    def debug_string(self) -> str:
        assert self.code is not None
        origin = "received from peer" if self.trailers else "of the channel"
        return f'UNKNOWN:Error {origin} {{grpc_status:{self.code.value}, grpc_message:"{self.details}"}}'

    def frame_or_fail(self, request: Any) -> bytes | None:
        """Serialize and frame a request. If the serializer raises, fail the call and return None."""
        serialize = self.method.serialize
        if serialize is not None:
            try:
                request = serialize(request)
            except Exception:
                log.exception("request serializer failed", method=self.method.path)
                self.reset_and_end(Code.INTERNAL, "Exception serializing request!")
                return None
        if self.request_encoding == IDENTITY:
            return framing.frame(request)
        return framing.compressed_frame(request, self.request_encoding)

    async def write(self, request: Any) -> None:
        """Send a request, and wait while the stream's send queue is full. Raises the call's error if it has failed."""
        while self.session is None and not self.is_transfer_done:
            await self.waiter()
        if self.is_transfer_done:
            raise self._write_error()

        body = self.frame_or_fail(request)
        session = self.session
        if body is None or session is None:
            raise self._write_error()
        if not session.send(self.stream_id, body):
            return  # the peer has closed the stream; reading reports the status

        while not self.is_transfer_done and session.is_full(self.stream_id):
            session.blocked_writers[self.stream_id] = self.wake
            await self.waiter()
        if self.code is not None and self.code is not OK:
            raise self.error()

    def _write_error(self) -> BaseException:
        if self.code is None or self.code is OK:
            return asyncio.InvalidStateError(FINISHED)
        return self.error()

    def half_close(self) -> None:
        if not self.is_half_closed:
            self.is_half_closed = True
            if self.session is not None and not self.is_transfer_done:
                self.session.half_close(self.stream_id)

    # For the session

    def request_headers(self) -> Headers:
        timeout = self.timeout
        if timeout is None:
            if not self.metadata_headers:
                return self.method.fixed_headers
            return [*self.method.fixed_headers, *self.metadata_headers]
        if self.has_waited:
            seconds_left = max(self.deadline - self.method.loop.time(), 0.001)
            encoded = metadata.encode_timeout(seconds_left)  # bypasses the cache, since this value will not recur
        else:
            encoded = encode_timeout(timeout)
        return [*self.method.fixed_headers, (b"grpc-timeout", encoded), *self.metadata_headers]

    def headers_exceed(self, bytes_max: int) -> bool:
        """Return whether the request headers exceed `bytes_max`. A cheap estimate usually avoids building them."""
        estimate = self.method.fixed_header_bytes + TIMEOUT_BYTES_MAX
        for name, value in self.metadata_headers:
            estimate += len(name) + len(value) + ENTRY_BYTES
        return estimate > bytes_max and size_of(self.request_headers()) > bytes_max

    def retry(self) -> None:
        """Restart a call that the server refused without processing it."""
        self.session = None
        self.has_retried = self.has_waited = True
        if self.body is not None:
            self.is_half_closed = False
        self.method.start_call(self)

    @property
    def may_retry(self) -> bool:
        """Whether the call may be restarted: it has no response yet, and the whole request can be replayed."""
        if self.has_retried or self.response_headers is not None:
            return False
        if self.body is not None or self.session is None:
            return True
        return not self.session.has_sent(self.stream_id)

    def on_headers(self, headers: Headers, encoding: str) -> None:
        self.response_headers = headers
        self.response_encoding = encoding
        if self.header_waiters is not None:
            _resolve_all(self.header_waiters)

    @abstractmethod
    def on_data(self, data: bytes) -> int:
        """Consume data and return how many bytes can be acknowledged immediately. Raises KvError."""

    @abstractmethod
    def on_trailers(self, status: Status, headers: Headers) -> None:
        """Handle the server's final status."""

    def _deframe(self, data: bytes) -> list[bytes]:
        """Consume data, and return the messages that it completes. Raises KvError."""
        deframer = self.deframer
        if deframer is None:
            deframer = self.deframer = Deframer(self.method.receive_bytes_max, self.response_encoding)
        return deframer.feed(data)

    def wake(self) -> None:
        waiters = self.waiters
        if waiters is not None:
            self.waiters = None
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    # Finishing

    def expire(self) -> None:
        """Called by `Deadlines` when the call's deadline has passed."""
        self.reset_and_end(*DEADLINE)

    def fail(self, error: KvError) -> None:
        self.reset_and_end(error.code, error.message)

    def reset_and_end(self, code: Code, details: str) -> None:
        """Fail the call locally and reset its stream."""
        if self.code is not None:
            return
        if self.session is not None:
            self.session.reset(self.stream_id, ErrorCode.CANCEL)
        else:
            self.method.waiting.pop(self, None)
        self.end(code, details)

    def end(self, code: Code, details: str, trailers: Headers = ()) -> None:
        """Report the status to the caller. Only the first status counts."""
        if self.code is not None:
            return
        self.code = code
        self.details = details
        self.trailers = trailers
        self._stop_transfer()

        if self.header_waiters is not None:
            _resolve_all(self.header_waiters)
        self.wake()
        callbacks = self.callbacks
        if callbacks is not None:
            self.callbacks = None
            for callback in callbacks:
                callback()

    def _stop_transfer(self) -> None:
        """Stop the deadline and the request iterator, since nothing more is sent or received."""
        self.is_transfer_done = True
        if self.deadline_bucket != NO_BUCKET:
            self.method.deadlines.remove(self, self.deadline_bucket)
            self.deadline_bucket = NO_BUCKET
        sender_task = self.sender_task
        if sender_task is not None:
            self.sender_task = None
            sender_task.cancel()


def _resolve_all(waiters: "list[asyncio.Future[None]]") -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)


@final
class UnaryResponse(Stream):
    """A stream with one response message. Received data is acknowledged immediately."""

    __slots__ = ("_wakes_early", "message", "response")

    def __init__(
        self, method: Method, timeout: float | None, metadata_headers: Headers, wait_for_ready: bool, compression: str
    ) -> None:
        # The base class is named directly, because `super()` is slow before Python 3.12.
        Stream.__init__(self, method, timeout, metadata_headers, wait_for_ready, compression)
        self.message: bytes | None = None
        self.response: Any = None
        self._wakes_early = False

    def start_with_wakeup(self, request: Any, timeout: float, wake_seconds: float) -> None:
        """Send a request. If the call is still running after `wake_seconds`, wake its waiters without failing it.

        A single timer is set to `wake_seconds` first, and then reused for `timeout`.
        """
        method = self.method
        now = method.loop.time()
        self.deadline = now + timeout
        self.body = self.frame_or_fail(request)
        if self.body is not None:
            self._wakes_early = wake_seconds < timeout
            self.deadline_bucket = method.deadlines.add(self, now + wake_seconds)
            method.start_call(self)

    def expire(self) -> None:
        if self._wakes_early and self.code is None:
            self._wakes_early = False
            self.deadline_bucket = self.method.deadlines.add(self, self.deadline)
            self.wake()
        else:
            self.reset_and_end(*DEADLINE)

    def on_data(self, data: bytes) -> int:
        size = len(data)
        # Nearly all responses are one uncompressed message in one frame. Its prefix is a compression flag (one byte)
        # and a big-endian length (four bytes), and is parsed inline for speed.
        is_first_frame = self.message is None and self.deframer is None
        if is_first_frame and size >= PREFIX_BYTES and data[0] == 0:
            message_bytes = data[1] << 24 | data[2] << 16 | data[3] << 8 | data[4]
            if message_bytes == size - PREFIX_BYTES and message_bytes <= self.method.receive_bytes_max:
                self.message = data[PREFIX_BYTES:]
                return size

        for message in self._deframe(data):
            if self.message is not None:
                raise KvError(*TWO_MESSAGES)
            self.message = message
        return size

    def on_trailers(self, status: Status, headers: Headers) -> None:
        code, details = status
        if code is OK:
            message = self.message
            if message is None:
                self.end(*NO_MESSAGE, headers)
                return
            deserialize = self.method.deserialize
            if deserialize is None:
                self.response = message
            else:
                try:
                    self.response = deserialize(message)
                except Exception:
                    log.exception("response deserializer failed", method=self.method.path)
                    code = Code.INTERNAL
                    details = "Exception deserializing response!"
        self.end(code, details, headers)


@final
class ResponseStream(Stream):
    """A stream of response messages, which count against the flow-control window until the caller reads them.

    While the inbox is empty, the bytes of a partial message are acknowledged immediately. Without that exception, a
    message larger than the window could never arrive.
    """

    __slots__ = ("inbox", "partial_bytes", "pending_status", "taken_bytes")

    def __init__(
        self, method: Method, timeout: float | None, metadata_headers: Headers, wait_for_ready: bool, compression: str
    ) -> None:
        super().__init__(method, timeout, metadata_headers, wait_for_ready, compression)
        self.inbox: deque[tuple[bytes, int]] = deque()  # messages, with the bytes to acknowledge for each
        self.partial_bytes = 0  # unacknowledged bytes of the incomplete message
        self.taken_bytes = 0  # unacknowledged bytes of messages that have been read
        self.pending_status: tuple[Status, Headers] | None = None  # held back until all messages are read

    def on_data(self, data: bytes) -> int:
        size = len(data)
        messages = self._deframe(data)
        if not messages:
            if not self.inbox:
                return size
            self.partial_bytes += size
            return 0

        unacknowledged_bytes = self.partial_bytes + size
        self.partial_bytes = 0
        inbox = self.inbox
        # All of these bytes are acknowledged when the last of the messages is read.
        for message in messages[:-1]:
            inbox.append((message, 0))
        inbox.append((messages[-1], unacknowledged_bytes))
        self.wake()
        return 0

    def on_trailers(self, status: Status, headers: Headers) -> None:
        # The status is normally held back until the caller has read all messages. An expired deadline is reported at
        # once and drops the unread messages, as it would if our own timer had fired before the server's.
        code, _ = status
        has_expired = self.deadline_bucket != NO_BUCKET and code is Code.DEADLINE_EXCEEDED
        if has_expired or not self.inbox:
            self.end(*status, headers)
            return
        self.pending_status = (status, headers)
        self._stop_transfer()
        self.wake()  # wakes the waiting writers

    def take(self) -> bytes:
        """Remove and return the oldest message. The inbox must not be empty.

        This reopens the flow-control window. After the last message, it reports a status that was held back.
        """
        message, size = self.inbox.popleft()
        self.taken_bytes += size
        if not self.inbox:
            self.taken_bytes += self.partial_bytes
            self.partial_bytes = 0
            self._acknowledge_taken()
            if self.pending_status is not None:
                status, headers = self.pending_status
                self.end(*status, headers)
        elif self.taken_bytes >= TAKEN_BYTES_MAX:
            self._acknowledge_taken()
        return message

    def end(self, code: Code, details: str, trailers: Headers = ()) -> None:
        """Drop the unread messages, acknowledge their bytes, and report the status."""
        if self.code is None and (self.inbox or self.partial_bytes or self.taken_bytes):
            self.taken_bytes += self.partial_bytes + sum([size for _, size in self.inbox])
            self.partial_bytes = 0
            self.inbox.clear()
            self._acknowledge_taken()
        super().end(code, details, trailers)

    def _acknowledge_taken(self) -> None:
        """Acknowledge the bytes that have been read, so that the server may send more."""
        taken = self.taken_bytes
        self.taken_bytes = 0
        if taken and self.session is not None:
            self.session.acknowledge(taken, self.stream_id)
