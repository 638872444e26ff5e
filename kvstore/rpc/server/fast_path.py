"""Fast-path methods of the native server: batched unary calls and callback-based streams, both without tasks.

All calls to a method that arrive in one event loop iteration, on any connection, go to its handler as one list.
Responses that the handler gives immediately are written at the end of the same iteration.
"""

from collections.abc import Mapping
from typing import Final, final

import structlog

from kvstore.common.memory_budget import SMALL_BYTES
from kvstore.errors import RESPONSE_DROPPED, Code, KvError
from kvstore.rpc.http2.frames import Reason
from kvstore.rpc.http2.outbox import OK, RESPONSE
from kvstore.rpc.server.base import DEADLINE_EXCEEDED, UNEXPECTED, Call, CallHandler, StreamHandlerFactory
from kvstore.rpc.server.counts import MethodCounts
from kvstore.rpc.server.gate import Gate, deliver
from kvstore.rpc.server.request_parsing import (
    CUT_MESSAGE,
    NO_MESSAGE,
    NO_TIMEOUT,
    SECOND_MESSAGE,
    RequestHead,
    failure_response,
)
from kvstore.rpc.server.session import Method, ServerSession, ServerState, ServerStream
from kvstore.rpc.wire import metadata
from kvstore.rpc.wire.deadlines import NO_BUCKET
from kvstore.rpc.wire.framing import PREFIX_BYTES, Deframer, frame, is_one_message, prefix_of

log = structlog.get_logger(__name__)

_NO_METADATA: Final[Mapping[str, str | bytes]] = {}
# Messages below this size are concatenated before sending. Larger ones are sent separately, to avoid a copy.
_JOINED_BYTES: Final = 16 * 1024


class _FastPathRpc(ServerStream):
    """Implements `Rpc`, without inheriting from it, because a compiled class can have only one base."""

    __slots__ = ("_head", "_session")

    _head: RequestHead
    _session: ServerSession | None

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        return dict(metadata.decode(self._head.headers)) if self._session is not None else _NO_METADATA

    def text(self, name: str) -> str:
        return self._head.text(name)

    @property
    def peer(self) -> str:
        return self._session.peer if self._session is not None else ""

    @property
    def common_name(self) -> str:
        return self._session.common_name if self._session is not None else ""

    def slow_down(self) -> None:
        if self._session is not None:
            self._session.slow_down()


@final
class UnaryCall(_FastPathRpc):
    """One unary call. The session sees it as a `ServerStream`, and the service as a `Call`.

    The attribute `request` does not exist until the whole message has arrived.
    """

    __slots__ = (
        "_cancelled",
        "_deadline_bucket",
        "_deframer",
        "_half_closed",
        "_method",
        "_stream_id",
        "deadline",
        "request",
    )

    def __init__(self, method: "CallsMethod", session: ServerSession, stream_id: int, head: RequestHead) -> None:
        self._method = method
        self._session = session  # None once the call is answered or cancelled
        self._stream_id = stream_id
        self._head = head
        self._deframer: Deframer | None = None  # not needed for a small request in one frame
        self._half_closed = False  # the client has finished sending
        self._cancelled = False
        self._deadline_bucket = NO_BUCKET  # the handle with which the deadline is removed

        shared = session.shared
        shared.calls_open += 1
        session.unary_calls_open += 1
        self.deadline = head.deadline(shared.loop)
        if self.deadline != NO_TIMEOUT:
            self._deadline_bucket = shared.deadlines.add(self, self.deadline)

    # ServerStream

    def on_data(self, data: bytes, is_last: bool) -> None:
        if is_last and self._deframer is None and is_one_message(data, self._method.bytes_max):
            self._half_closed = True
            self.request = data[PREFIX_BYTES:]
            self._method.add_to_batch(self)
        else:
            self._receive_in_parts(data, is_last)

    def _receive_in_parts(self, data: bytes, is_last: bool) -> None:
        """Receive a request that is large, compressed or split into several frames."""
        session = self._session
        if session is None:
            return  # the call was already answered, but the client may still be sending

        deframer = self._deframer
        if deframer is None:
            deframer = self._deframer = Deframer(self._method.bytes_max, self._head.encoding)
        self._half_closed = is_last
        try:
            messages = deframer.feed(data)
        except KvError as error:
            self._reject_request(error)
            return

        has_message = hasattr(self, "request")
        if messages:
            if has_message or len(messages) > 1:
                self._reject_request(SECOND_MESSAGE)
                return
            self.request = messages[0]
            has_message = True

        if not is_last:  # until the stream ends, even a complete message counts as an upload in progress
            size = deframer.memory_bytes
            if has_message:
                size += len(self.request)
            session.set_upload_bytes(self._stream_id, size)
        elif not deframer.is_between_messages:
            self._reject_request(CUT_MESSAGE)
        elif not has_message:
            self._reject_request(NO_MESSAGE)
        else:
            session.set_upload_bytes(self._stream_id, size=0)  # the upload is complete
            self._method.add_to_batch(self)

    def closed(self) -> None:
        if self._session is not None:
            self._cancelled = True
            self._count_start_if_undelivered()
            self._method.counts.ended(Code.CANCELLED)
            self._detach(self._session)

    def stop(self, error: KvError) -> None:
        """Fail the call from outside its service, for example at its deadline. The service sees it as cancelled."""
        if self._deframer is not None and not self._half_closed:
            self._deframer.discard()
            self.request = b""  # frees a complete message that was waiting for the end of the stream
        if self._session is not None:
            self._cancelled = True
            self._count_start_if_undelivered()
            self.fail(error)

    def _reject_request(self, error: KvError) -> None:
        """Count and fail a call whose request is invalid, and which therefore never reaches the service."""
        self._method.counts.started += 1
        self.fail(error)

    def _count_start_if_undelivered(self) -> None:
        """Count a call that fails before its request is complete. Complete requests are counted by `deliver`."""
        if not self._half_closed:
            self._method.counts.started += 1

    def is_awaiting_response(self, method: "CallsMethod") -> bool:
        return self._method is method and self._session is not None and self._half_closed

    def expire(self) -> None:
        self.stop(DEADLINE_EXCEEDED)

    # Call

    @property
    def time_remaining(self) -> float | None:
        if self._session is None:
            return 0.0
        if self.deadline == NO_TIMEOUT:
            return None
        return max(0.0, self.deadline - self._session.shared.loop.time())

    @property
    def cancelled(self) -> bool:
        return self._cancelled

    def reply(self, response: bytes) -> None:
        session = self._session
        if session is None:
            return
        size = len(response)
        if size > SMALL_BYTES and not session.shared.options.responses.admits(size, session.outbox.queued_bytes):
            self.fail(RESPONSE_DROPPED)
            return

        self._detach(session)
        session.outbox.send_unary_response(self._stream_id, response)
        session.flush_unary_response(self._stream_id)

    def reply_in_parts(self, parts: list[bytes]) -> None:
        session = self._session
        if session is None:
            return
        size = sum([len(part) for part in parts])
        if not session.shared.options.responses.admits(size, session.outbox.queued_bytes):
            self.fail(RESPONSE_DROPPED)
            return

        self._detach(session)
        session.outbox.send_unary_response_in_parts(self._stream_id, parts)
        session.flush_unary_response(self._stream_id)

    def fail(self, error: KvError) -> None:
        session = self._session
        if session is not None:
            self._method.counts.ended(error.code)
            self._detach(session)
            session.outbox.end_stream(self._stream_id, (*failure_response(error), metadata.reason_header(error)))
            session.schedule_flush()

    def _detach(self, session: ServerSession) -> None:
        """Stop counting the call as in progress, and cancel its deadline. Any later response is ignored."""
        self._session = None
        shared = session.shared
        shared.calls_open -= 1
        session.unary_calls_open -= 1
        if self._deadline_bucket != NO_BUCKET:
            shared.deadlines.remove(self, self._deadline_bucket)


@final
class CallsMethod(Method):
    """A fast-path unary method. It batches the calls of one event loop iteration."""

    def __init__(self, shared: ServerState, handler: CallHandler, gate: Gate, counts: MethodCounts) -> None:
        self.bytes_max = shared.options.receive_bytes_max
        self.counts = counts
        counts.count_in_progress = self._count_in_progress
        self._shared = shared
        self._handler = handler
        self._gate = gate
        self._batch: list[Call] = []

    def open(self, session: ServerSession, stream_id: int, request: RequestHead) -> ServerStream:
        return UnaryCall(self, session, stream_id, request)

    def add_to_batch(self, call: UnaryCall) -> None:
        """Add a call to the batch, which is delivered just before this iteration's output is written."""
        if not self._batch:
            self._shared.flusher.call_before_flush(self._deliver)
        self._batch.append(call)

    def _deliver(self) -> None:
        calls = self._batch
        self._batch = []
        deliver(calls, self._handler, self._gate, self.counts)

    def _count_in_progress(self) -> int:
        """Count the calls in progress. Metrics are rarely scraped, so a scan is cheaper than keeping a counter."""
        count = 0
        for session in self._shared.sessions:
            for stream in session.streams.values():
                if isinstance(stream, UnaryCall) and stream.is_awaiting_response(self):
                    count += 1
        return count - len(self._batch)  # a call counts as started only when it is delivered


@final
class FastPathStream(_FastPathRpc):
    """One bidirectional call. The session sees it as a `ServerStream`, and the service as a `Stream`."""

    __slots__ = (
        "_counts",
        "_deadline_bucket",
        "_deframer",
        "_handler",
        "_has_sent_headers",
        "_is_ended",
        "_rules",
        "_stream_id",
    )

    def __init__(self, method: "StreamMethod", session: ServerSession, stream_id: int, head: RequestHead) -> None:
        self._session = session  # None once the stream is closed
        self._counts = method.counts
        self._counts.started += 1
        self._stream_id = stream_id
        self._head = head
        self._deframer = Deframer(method.bytes_max, head.encoding)
        self._has_sent_headers = False
        self._is_ended = False  # the server has sent the status
        self._deadline_bucket = NO_BUCKET
        if head.timeout != NO_TIMEOUT:
            self._deadline_bucket = session.shared.deadlines.add(self, head.deadline(session.shared.loop))
        self._rules = method.rules
        if self._rules.limiter is not None:
            self._rules.limiter.received(self, 1)  # opening a stream counts as a message against the rate limit
        self._handler = method.factory(self)

    # ServerStream

    def on_data(self, data: bytes, is_last: bool) -> None:
        session = self._session
        if session is None or self._is_ended:
            return

        try:
            messages = self._deframer.feed(data) if data else []
            # Count an incomplete message against the upload budget, or release one that was counted before.
            if self._deframer.buffered_bytes or session.uploads:
                session.set_upload_bytes(self._stream_id, self._deframer.memory_bytes)
            if messages:
                self._counts.received += len(messages)
                limiter = self._rules.limiter
                if limiter is not None:
                    limiter.received(self, len(messages))
                self._handler.received(messages)
            if is_last and not self._is_ended:
                if self._deframer.is_between_messages:
                    self._handler.half_closed()
                else:
                    self.close(CUT_MESSAGE)
        except KvError as error:
            self.close(error)
        except Exception:  # a bug in a handler must not leave its client waiting
            log.exception("stream handler failed")
            self.close(UNEXPECTED)

    def drained(self) -> None:
        if self._is_ended:
            return
        try:
            self._handler.drained()
        except Exception:
            log.exception("stream handler failed")
            self.close(UNEXPECTED)

    def closed(self) -> None:
        session = self._session
        self._session = None
        if session is None:
            return

        if not self._is_ended:
            self._counts.ended(Code.CANCELLED)
        self._is_ended = True
        # Free the buffer now. This object and its handler form a reference cycle, which may be collected much later.
        self._deframer.discard()
        session.shared.deadlines.remove(self, self._deadline_bucket)
        try:
            self._handler.closed()
        except Exception:
            log.exception("stream handler failed")

    def stop(self, error: KvError) -> None:
        self._deframer.discard()
        self.close(error)

    def expire(self) -> None:
        self.close(DEADLINE_EXCEEDED)

    # Stream

    @property
    def queued_bytes(self) -> int:
        session = self._session
        return session.outbox.queued_bytes_of(self._stream_id) if session is not None else 0

    def send(self, messages: list[bytes]) -> None:
        session = self._session
        if session is None or self._is_ended or not messages:
            return

        self._counts.sent += len(messages)
        outbox = session.outbox
        stream_id = self._stream_id
        if not self._has_sent_headers:
            self._has_sent_headers = True
            outbox.send_headers(stream_id, RESPONSE)
        if len(messages) == 1 and len(messages[0]) < _JOINED_BYTES:
            outbox.send_data(stream_id, frame(messages[0]))
        else:
            self._send_many(session, messages)
        session.watch_queue(stream_id, self)
        session.schedule_flush()

    def hurry(self) -> None:
        if self._session is not None:
            self._session.write_now()

    def _send_many(self, session: ServerSession, messages: list[bytes]) -> None:
        """Queue messages, joining the small ones. Reset the stream if its client has left too much unread."""
        outbox = session.outbox
        stream_id = self._stream_id
        parts: list[bytes] = []
        size = 0
        for message in messages:
            parts.append(prefix_of(message))
            if len(message) >= _JOINED_BYTES:
                outbox.send_data(stream_id, b"".join(parts))
                outbox.send_data(stream_id, message)
                parts = []
                size = 0
                continue
            parts.append(message)
            size += len(message)
            if size >= _JOINED_BYTES:
                outbox.send_data(stream_id, b"".join(parts))
                parts = []
                size = 0
        if parts:
            outbox.send_data(stream_id, b"".join(parts))

        if outbox.queued_bytes_of(stream_id) > session.shared.options.stream_queue_bytes_max:
            session.connection.reset(stream_id, Reason.ENHANCE_YOUR_CALM)

    def close(self, error: KvError | None = None) -> None:
        session = self._session
        if session is None or self._is_ended:
            return

        self._is_ended = True
        self._counts.ended(error.code if error is not None else Code.OK)
        status: metadata.Headers = OK
        if error is not None:
            status = [*metadata.status_headers(error), metadata.reason_header(error)]
        if not self._has_sent_headers:
            status = (*RESPONSE, *status)  # a trailers-only response
        session.outbox.end_stream(self._stream_id, status)
        session.shared.deadlines.remove(self, self._deadline_bucket)
        session.schedule_flush()


@final
class StreamMethod(Method):
    """A fast-path bidirectional method."""

    def __init__(self, factory: StreamHandlerFactory, bytes_max: int, gate: Gate, counts: MethodCounts) -> None:
        self.bytes_max = bytes_max
        self.counts = counts
        self.factory = gate.opening(factory)
        self.rules = gate.rules
        self._gate = gate

    def open(self, session: ServerSession, stream_id: int, request: RequestHead) -> ServerStream | None:
        session.streams_begun += 1
        refused = self._gate.refusal()
        if refused is not None:
            self.counts.started += 1
            self.counts.ended(refused.code)
            session.outbox.end_stream(stream_id, (*failure_response(refused), metadata.reason_header(refused)))
            return None
        return FastPathStream(self, session, stream_id, request)
