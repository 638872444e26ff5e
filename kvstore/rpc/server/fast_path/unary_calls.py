"""Unary calls on the fast path, such as Put. They are served in batches, without tasks.

All calls to a method that arrive in one event loop iteration, on any connection, go to its handler as one list.
Responses that the handler gives immediately are written at the end of the same iteration.
"""

from functools import lru_cache
from typing import final

from kvstore.common.memory_budget import SMALL_BYTES
from kvstore.errors import RESPONSE_DROPPED, Code, KvError
from kvstore.rpc.http2.hpack import encode
from kvstore.rpc.server.base import DEADLINE_EXCEEDED, Call, CallHandler
from kvstore.rpc.server.connection.request_parsing import (
    CUT_MESSAGE,
    NO_MESSAGE,
    NO_TIMEOUT,
    SECOND_MESSAGE,
    RequestHead,
    failure_response,
)
from kvstore.rpc.server.connection.routing import Method, ServerStream
from kvstore.rpc.server.connection.server_state import ServerState
from kvstore.rpc.server.counts import MethodCounts
from kvstore.rpc.server.fast_path.caller import FastPathRpc
from kvstore.rpc.server.gate import CallAdmission, Gate
from kvstore.rpc.server.session import ServerSession
from kvstore.rpc.server.waiting.window import Place
from kvstore.rpc.wire import metadata
from kvstore.rpc.wire.deadlines import NO_BUCKET
from kvstore.rpc.wire.framing import PREFIX_BYTES, Deframer, is_one_message


@lru_cache(maxsize=8)
def _encode_failure(code: Code, message: str) -> bytes:
    """An overloaded member sends the same few errors, and encoding one costs as much as reading its call."""
    error = KvError(code, message)
    return encode((*failure_response(error), metadata.reason_header(error)))


@final
class UnaryCall(FastPathRpc):
    """One unary call. The session sees it as a `ServerStream`, and the service as a `Call`.

    A call receives its request, joins its method's batch, and is answered by `reply` or `fail`.
    """

    __slots__ = (
        "_cancelled",
        "_connection",
        "_deadline_bucket",
        "_deframer",
        "_has_message",
        "_is_batched",
        "_method",
        "_place",
        "_stream_id",
        "deadline",
        "request",
    )

    def __init__(self, method: UnaryMethod, session: ServerSession, stream_id: int, head: RequestHead) -> None:
        self._method = method
        self._connection = session  # so that a call which has ended can still be logged with its caller
        self._session = session  # None once the call is answered or cancelled
        self._stream_id = stream_id
        self._head = head
        self._deframer: Deframer | None = None  # not needed for a small request in one frame
        self.request = b""
        self._has_message = False  # the deframer has produced `request`, but the stream may still be open
        self._is_batched = False  # the request is complete and valid, and goes to the service
        self._cancelled = False
        self._place: Place | None = None
        self._deadline_bucket = NO_BUCKET  # the handle with which the deadline is removed

        shared = session.shared
        shared.calls_open += 1
        session.unary_calls_open += 1
        self.deadline = head.deadline(shared.loop)
        if self.deadline != NO_TIMEOUT:
            self._deadline_bucket = shared.deadlines.add(self, self.deadline)

    # Called by the session

    def on_data(self, data: bytes, is_last: bool) -> None:
        session = self._session
        if session is None:
            return  # the call was already answered, but the client may still be sending

        if is_last and self._deframer is None and is_one_message(data, self._method.bytes_max):
            self._is_batched = True
            self.request = data[PREFIX_BYTES:]
            self._method.add_to_batch(self)
        else:
            self._receive_in_parts(session, data, is_last)

    def _receive_in_parts(self, session: ServerSession, data: bytes, is_last: bool) -> None:
        """Receive a request that is large, compressed or split into several frames."""
        deframer = self._deframer
        if deframer is None:
            deframer = self._deframer = Deframer(self._method.bytes_max, self._head.encoding)
        try:
            messages = deframer.feed(data)
        except KvError as error:
            self.fail(error)
            return

        if messages:
            if self._has_message or len(messages) > 1:
                self.fail(SECOND_MESSAGE)
                return
            self.request = messages[0]
            self._has_message = True

        if is_last:
            self._finish_request(session, deframer)
        else:  # until the stream ends, even a complete message counts as an upload in progress
            session.uploads.set_bytes(self._stream_id, deframer.memory_bytes + len(self.request))

    def _finish_request(self, session: ServerSession, deframer: Deframer) -> None:
        if not deframer.is_between_messages:
            self.fail(CUT_MESSAGE)
        elif not self._has_message:
            self.fail(NO_MESSAGE)
        else:
            self._is_batched = True
            session.uploads.set_bytes(self._stream_id, size=0)  # the upload is complete
            self._method.add_to_batch(self)

    def closed(self) -> None:
        """Handle the end of the HTTP/2 stream, which cancels the call unless it has been answered."""
        if self._session is not None:
            self._cancelled = True
            self._count_failure(Code.CANCELLED)
            self._detach(self._session)

    def stop(self, error: KvError) -> None:
        """Fail the call from outside its service, for example at its deadline. The service sees it as cancelled."""
        if self._deframer is not None and not self._is_batched:
            self._deframer.discard()
            self.request = b""  # frees a complete message that was waiting for the end of the stream
        if self._session is not None:
            self._cancelled = True
            self._send_error(error)

    def is_awaiting_response(self, method: UnaryMethod) -> bool:
        return self._method is method and self._session is not None and self._is_batched

    def expire(self) -> None:
        self.stop(DEADLINE_EXCEEDED)

    # Called by the service

    @property
    def peer(self) -> str:
        return self._connection.peer

    @property
    def common_name(self) -> str:
        if self._session is None:  # the certificate of a closed connection cannot be read
            return self._connection.known_common_name or ""
        return self._session.common_name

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

    def holding(self, place: Place) -> Call:
        self._place = place
        return self

    def leave_place(self) -> None:
        if self._place is not None:
            self._place.leave(self)
            self._place = None

    def reply(self, response: bytes) -> None:
        self.leave_place()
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
        self.leave_place()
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
        """Respond with an error status."""
        self.leave_place()
        self._method.gate.note_failure(self, self.request, error)
        self._send_error(error)

    def _send_error(self, error: KvError) -> None:
        session = self._session
        if session is not None:
            self._count_failure(error.code)
            self._detach(session)
            session.outbox.send_only_headers(self._stream_id, _encode_failure(error.code, error.message))
            session.schedule_flush()

    def _count_failure(self, code: Code) -> None:
        counts = self._method.counts
        if not self._is_batched:  # `deliver` counts the start of all other calls
            counts.started += 1
        counts.ended(code)

    def _detach(self, session: ServerSession) -> None:
        """Stop counting the call as in progress, and cancel its deadline. Any later response is ignored."""
        self._session = None
        shared = session.shared
        shared.calls_open -= 1
        session.unary_calls_open -= 1
        if self._deadline_bucket != NO_BUCKET:
            shared.deadlines.remove(self, self._deadline_bucket)


@final
class UnaryMethod(Method):
    """A fast-path unary method. It batches the calls of one event loop iteration."""

    def __init__(self, shared: ServerState, handler: CallHandler, gate: Gate, counts: MethodCounts) -> None:
        self.bytes_max = shared.options.receive_bytes_max
        self.counts = counts
        self.gate = gate
        counts.derive_successes(self._count_in_progress)
        self._shared = shared
        self._admission = CallAdmission(gate, gate.in_turns(handler), counts)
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
        self._admission.deliver(calls)

    def _count_in_progress(self) -> int:
        """Count the calls in progress. Metrics are rarely scraped, so a scan is cheaper than keeping a counter."""
        count = 0
        for session in self._shared.sessions:
            for stream in session.streams.values():
                if isinstance(stream, UnaryCall) and stream.is_awaiting_response(self):
                    count += 1
        return count - len(self._batch)  # a call counts as started only when it is delivered
