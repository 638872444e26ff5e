"""The state of one call on a connection, from its headers to its status.

A stream waits for a connection, and is retried once if the server refuses it unprocessed. It finishes exactly once: by
the server's status, a reset, a lost connection, its deadline, or cancellation.

Finishing has two steps. `is_transfer_done` is set when nothing more is sent or received, and `code` is set when the
caller may see the status. They usually coincide. But if a server sends three messages and its status at once, the
transfer is done at once, and `code` stays None until the caller has read the third message.

Every way of finishing leads to `end`, which sets `code`:

    the client gives up:    cancel, expire or fail -> reset_and_end -> end
    the server responds:    on_trailers -> end
    the stream is lost:     the session calls end

Several tasks may wait for the same stream, and cancelling one must not affect the others. Each therefore waits for its
own future, and all of these are resolved together.
"""

import asyncio
import functools
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, final

from kvstore.errors import Code, KvError
from kvstore.rpc.client.nghttp2 import ErrorCode, Headers
from kvstore.rpc.client.sending import ClientSending
from kvstore.rpc.client.status import DEADLINE_EXCEEDED, Status
from kvstore.rpc.lazy_log import LazyLogger
from kvstore.rpc.wire import framing, metadata
from kvstore.rpc.wire.deadlines import NO_BUCKET, Deadlines
from kvstore.rpc.wire.framing import IDENTITY, Deframer
from kvstore.rpc.wire.metadata import ENTRY_BYTES, size_of

log = LazyLogger(__name__)

FINISHED: Final = "RPC already finished."
LOCALLY_CANCELLED: Final = "Locally cancelled by application!"
TIMEOUT_BYTES_MAX: Final = 64  # an upper bound on the size of the grpc-timeout header
OK: Final = Code.OK  # a constant, because looking up a member of an enum is slow

# Cached, because callers nearly always use the same few timeouts.
cached_encode_timeout: Final = functools.lru_cache(maxsize=256)(metadata.encode_timeout)


@final
@dataclass(slots=True, kw_only=True, eq=False)
class Method:
    """What all calls of a method on one channel have in common."""

    path: str
    fixed_headers: Headers  # the request headers that are always the same
    fixed_header_bytes: int
    serialize: Callable[[Any], bytes] | None  # None if the requests are bytes already
    deserialize: Callable[[bytes], Any] | None  # None if the responses are returned as bytes
    receive_bytes_max: int  # the size limit of one response message
    loop: asyncio.AbstractEventLoop
    deadlines: Deadlines
    start_call: Callable[[Stream], None]  # assigns a stream to a connection, or queues it until there is one
    waiting: dict[Stream, None]  # an ordered set of the channel's streams that are waiting for a connection


class Stream(ABC):
    """What all calls share. The subclasses `UnaryResponse` and `ResponseStream` receive the messages."""

    __slots__ = (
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
        "response_encoding",
        "response_headers",
        "sender_task",
        "session",
        "stream_id",
        "timeout",
        "trailers",
        "unary_request",
        "waiters",
    )

    def __init__(self, method: Method, timeout: float | None, metadata_headers: Headers, wait_for_ready: bool) -> None:
        """With `wait_for_ready`, the call keeps waiting after a failed connection attempt instead of failing."""
        self.method = method

        # The request
        self.metadata_headers = metadata_headers
        self.unary_request: bytes | None = None  # already framed; None if the call streams its requests
        self.is_half_closed = False  # the client has finished sending

        # The deadline
        self.timeout = timeout  # in seconds; None if there is no limit
        self.deadline = 0.0  # on the event loop's clock; valid only if `has_deadline`
        self.deadline_bucket = NO_BUCKET  # the handle with which the deadline is removed

        # The connection
        self.session: ClientSending[Stream] | None = None  # None while the call waits for a connection
        self.stream_id = 0  # assigned together with `session`
        self.fails_fast = not wait_for_ready
        self.has_waited = False  # the call was queued or retried, so a part of its timeout is used up
        self.has_retried = False

        # The response
        self.response_headers: Headers | None = None
        self.response_encoding = IDENTITY
        self.trailers: Headers = ()

        # The outcome
        self.is_transfer_done = False  # nothing more is sent or received
        self.code: Code | None = None  # the final status code; None until the caller can see it
        self.details = ""
        self.is_locally_cancelled = False

        # The following are created on first use, because most calls need few of them.
        self.deframer: Deframer | None = None
        self.waiters: list[asyncio.Future[None]] | None = None
        self.header_waiters: list[asyncio.Future[None]] | None = None
        self.sender_task: asyncio.Task[None] | None = None  # the task that sends what the caller's iterator yields

    @property
    def is_finished(self) -> bool:
        return self.code is not None

    @property
    def has_deadline(self) -> bool:
        """Whether the deadline's timer is running. It stops when the transfer is done."""
        return self.deadline_bucket != NO_BUCKET

    # For the caller's side

    def start(self) -> None:
        method = self.method
        timeout = self.timeout
        if timeout is not None:
            if timeout <= 0:
                self.end(*DEADLINE_EXCEEDED)
                return
            self.deadline = method.loop.time() + timeout
            self.deadline_bucket = method.deadlines.add(self, self.deadline)
        method.start_call(self)

    def waiter(self) -> asyncio.Future[None]:
        """Return a future for the next event: connected, message received, writable, or finished."""
        future = self.method.loop.create_future()
        if self.waiters is None:
            self.waiters = [future]
        else:
            self.waiters.append(future)
        return future

    def header_waiter(self) -> asyncio.Future[None]:
        """Return a future that resolves when the response headers arrive or the call finishes."""
        future = self.method.loop.create_future()
        if self.header_waiters is None:
            self.header_waiters = [future]
        else:
            self.header_waiters.append(future)
        return future

    def cancel(self, details: str = LOCALLY_CANCELLED) -> bool:
        """Cancel the call. Return False if it had already finished."""
        if self.is_finished:
            return False
        self.is_locally_cancelled = True
        self.reset_and_end(Code.CANCELLED, details)
        return True

    def error(self) -> BaseException:
        """Return the exception for callers that wait for this failed call."""
        if self.is_locally_cancelled:
            return asyncio.CancelledError()

        # Imported late, because importing grpc is slow.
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
        """Describe the status in the format of grpcio's `debug_error_string`."""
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
        return framing.frame(request)

    async def write(self, request: Any) -> None:
        """Send a request, and wait while the stream's send queue is full. Raises the call's error if it has failed."""
        # Wait for a connection.
        while self.session is None and not self.is_transfer_done:
            await self.waiter()
        if self.is_transfer_done:
            raise self._write_error()

        body = self.frame_or_fail(request)
        session = self.session
        if body is None or session is None:  # the serializer failed; `session` is tested only for the type checker
            raise self._write_error()
        if not session.send(self.stream_id, body):
            return  # the peer has closed the stream; reading reports the status

        # Wait for room in the send queue.
        while not self.is_transfer_done and session.is_full(self.stream_id):
            session.blocked_writers[self.stream_id] = self.wake
            await self.waiter()
        has_failed = self.code is not None and self.code is not OK
        if has_failed:
            raise self.error()

    def _write_error(self) -> BaseException:
        """Return the exception for a write that comes after the transfer is done."""
        has_failed = self.code is not None and self.code is not OK
        return self.error() if has_failed else asyncio.InvalidStateError(FINISHED)

    def half_close(self) -> None:
        """Tell the server that no more requests follow."""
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
            encoded = cached_encode_timeout(timeout)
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
        self.has_retried = True
        self.has_waited = True
        if self.unary_request is not None:
            self.is_half_closed = False  # the request is sent again
        self.method.start_call(self)

    @property
    def may_retry(self) -> bool:
        """Whether the call may be restarted: it has no response yet, and the whole request can be replayed."""
        if self.has_retried or self.response_headers is not None:
            return False
        if self.unary_request is not None or self.session is None:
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
        """Resolve the futures that `waiter` has returned."""
        waiters = self.waiters
        if waiters is not None:
            self.waiters = None
            for waiter in waiters:  # `_resolve_all`, inlined because this runs for every call
                if not waiter.done():
                    waiter.set_result(None)

    # Finishing

    def expire(self) -> None:
        """Called by `Deadlines` when the call's deadline has passed."""
        self.reset_and_end(*DEADLINE_EXCEEDED)

    def fail(self, error: KvError) -> None:
        self.reset_and_end(error.code, error.message)

    def reset_and_end(self, code: Code, details: str) -> None:
        """Fail the call locally and reset its stream."""
        if self.is_finished:
            return
        if self.session is not None:
            self.session.reset(self.stream_id, ErrorCode.CANCEL)
        else:
            self.method.waiting.pop(self, None)
        self.end(code, details)

    def end(self, code: Code, details: str, trailers: Headers = ()) -> None:
        """Report the status to the caller. Only the first status counts."""
        if self.code is not None:  # `is_finished`, inlined because this runs for every call
            return
        self.code = code
        self.details = details
        self.trailers = trailers
        self._stop_transfer()

        if self.header_waiters is not None:
            _resolve_all(self.header_waiters)
        self.wake()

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


def _resolve_all(waiters: list[asyncio.Future[None]]) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)
