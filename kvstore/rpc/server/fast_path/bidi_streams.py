"""Bidirectional calls on the fast path, such as Watch. They use callbacks instead of tasks.

A stream finishes in two steps: `close` sends the status, and the session calls `closed` when the HTTP/2 stream is gone.
If the client cancels the call, only the second step happens.
"""

from typing import Final, final

import structlog

from kvstore.errors import Code, KvError
from kvstore.rpc.http2.frames import Reason
from kvstore.rpc.http2.outbox import OK, RESPONSE
from kvstore.rpc.server.base import DEADLINE_EXCEEDED, UNEXPECTED, StreamHandlerFactory
from kvstore.rpc.server.connection.request_parsing import CUT_MESSAGE, NO_TIMEOUT, RequestHead, failure_response
from kvstore.rpc.server.connection.routing import Method, ServerStream
from kvstore.rpc.server.counts import MethodCounts
from kvstore.rpc.server.fast_path.caller import FastPathRpc
from kvstore.rpc.server.gate import Gate, StreamAdmission
from kvstore.rpc.server.session import ServerSession
from kvstore.rpc.wire import metadata
from kvstore.rpc.wire.deadlines import NO_BUCKET
from kvstore.rpc.wire.framing import Deframer, frame, prefix_of

log = structlog.get_logger(__name__)

# Messages below this size are concatenated before sending. Larger ones are sent separately, to avoid a copy.
_JOINED_BYTES: Final = 16 * 1024


@final
class FastPathStream(FastPathRpc):
    """One bidirectional call. The session sees it as a `ServerStream`, and the service as a `Stream`."""

    __slots__ = (
        "_counts",
        "_deadline_bucket",
        "_deframer",
        "_gate",
        "_handler",
        "_has_sent_headers",
        "_is_finished",
        "_stream_id",
    )

    def __init__(self, method: StreamMethod, session: ServerSession, stream_id: int, head: RequestHead) -> None:
        self._session = session  # None once the stream is closed
        self._counts = method.counts
        self._stream_id = stream_id
        self._head = head
        self._deframer = Deframer(method.bytes_max, head.encoding)
        self._has_sent_headers = False
        self._is_finished = False  # the status has been sent, or the client has cancelled the call
        self._deadline_bucket = NO_BUCKET  # the handle with which the deadline is removed
        self._gate = method.gate

        self._counts.started += 1
        if head.timeout != NO_TIMEOUT:
            self._deadline_bucket = session.shared.deadlines.add(self, head.deadline(session.shared.loop))
        limiter = self._gate.rules.limiter
        if limiter is not None:
            limiter.received(self, 1)  # opening a stream counts as a message against the rate limit
        self._handler = method.factory(self)  # last, because the handler may use the stream at once

    # Events from the session (the `ServerStream` interface)

    def on_data(self, data: bytes, is_last: bool) -> None:
        """Pass complete messages to the handler. Any error becomes the status of the call."""
        session = self._session
        if session is None or self._is_finished:
            return

        try:
            messages = self._deframer.feed(data) if data else []

            # An incomplete message counts against the server's memory budget for uploads. There is nothing to update
            # in the usual case, in which this stream has none and no stream of the connection is being counted.
            if self._deframer.buffered_bytes or session.uploads.by_stream:
                session.uploads.set_bytes(self._stream_id, self._deframer.memory_bytes)

            if messages:
                self._counts.received_messages += len(messages)
                rules = self._gate.rules
                for sampler in rules.samplers:
                    for message in messages:
                        sampler(self._gate.method, self, message, None, 0.0)
                if rules.limiter is not None:
                    rules.limiter.received(self, len(messages))
                self._handler.received(messages)

            if is_last and not self._is_finished:
                self._on_half_closed()
        except KvError as error:
            self.close(error)
        except Exception:  # a bug in a handler must not leave its client waiting
            log.exception("stream handler failed")
            self.close(UNEXPECTED)

    def _on_half_closed(self) -> None:
        """Handle the end of the client's requests, which must not cut a message short."""
        if self._deframer.is_between_messages:
            self._handler.half_closed()
        else:
            self.close(CUT_MESSAGE)

    def drained(self) -> None:
        """Notify the handler that the send queue is empty."""
        if self._is_finished:
            return
        try:
            self._handler.drained()
        except Exception:
            log.exception("stream handler failed")
            self.close(UNEXPECTED)

    def closed(self) -> None:
        """Handle the end of the HTTP/2 stream: release its resources, and notify the handler."""
        session = self._session
        self._session = None
        if session is None:
            return

        if not self._is_finished:
            self._counts.ended(Code.CANCELLED)
        self._is_finished = True
        # Free the buffer now. This object and its handler form a reference cycle, which may be collected much later.
        self._deframer.discard()
        session.shared.deadlines.remove(self, self._deadline_bucket)
        try:
            self._handler.closed()
        except Exception:
            log.exception("stream handler failed")

    def stop(self, error: KvError) -> None:
        """Fail the call from outside its service, for example at shutdown, and free any partial request."""
        self._deframer.discard()
        self.close(error)

    def expire(self) -> None:
        """Fail the call, because its deadline has passed."""
        self.close(DEADLINE_EXCEEDED)

    # Commands from the service (the `Stream` interface)

    @property
    def queued_bytes(self) -> int:
        session = self._session
        return session.outbox.queued_bytes_of(self._stream_id) if session is not None else 0

    def send(self, messages: list[bytes]) -> None:
        session = self._session
        if session is None or self._is_finished or not messages:
            return

        self._counts.sent_messages += len(messages)
        for sampler in self._gate.rules.samplers:
            sampler(self._gate.method, self, b"", sum(map(len, messages)), 0.0)
        outbox = session.outbox
        stream_id = self._stream_id
        if not self._has_sent_headers:
            self._has_sent_headers = True
            outbox.send_headers(stream_id, RESPONSE)
        if len(messages) == 1 and len(messages[0]) < _JOINED_BYTES:
            # The usual case skips the stream's queue limit for speed. The connection's limit still applies.
            outbox.send_data(stream_id, frame(messages[0]))
        else:
            self._send_many(session, messages)
            is_backlogged = outbox.queued_bytes_of(stream_id) > session.shared.options.stream_queue_bytes_max
            if is_backlogged:
                session.connection.streams.reset(stream_id, Reason.ENHANCE_YOUR_CALM)
        session.watch_queue(stream_id, self)  # the session calls `drained` when the queue is empty
        session.schedule_flush()

    def hurry(self) -> None:
        """Write the queued messages now, instead of at the end of this event loop iteration."""
        if self._session is not None:
            self._session.write_now()

    def _send_many(self, session: ServerSession, messages: list[bytes]) -> None:
        """Queue messages with their length prefixes, joining the small ones."""
        outbox = session.outbox
        stream_id = self._stream_id
        parts: list[bytes] = []
        size = 0
        for message in messages:
            parts.append(prefix_of(message))
            message_bytes = len(message)
            if message_bytes >= _JOINED_BYTES:
                outbox.send_data(stream_id, b"".join(parts))
                outbox.send_data(stream_id, message)  # follows its prefix, without being copied
                parts = []
                size = 0
                continue

            parts.append(message)
            size += message_bytes
            if size >= _JOINED_BYTES:
                outbox.send_data(stream_id, b"".join(parts))
                parts = []
                size = 0
        if parts:
            outbox.send_data(stream_id, b"".join(parts))

    def close(self, error: KvError | None = None) -> None:
        """Send the final status, which is OK unless there is an error."""
        session = self._session
        if session is None or self._is_finished:
            return

        self._is_finished = True
        self._counts.ended(error.code if error is not None else Code.OK)
        self._gate.note_failure(self, b"", error)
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
    """A fast-path bidirectional method. Its `gate` decides which calls are admitted."""

    def __init__(self, factory: StreamHandlerFactory, bytes_max: int, gate: Gate, counts: MethodCounts) -> None:
        self.bytes_max = bytes_max
        self.counts = counts
        self.factory = StreamAdmission(gate, factory).open
        self.gate = gate

    def open(self, session: ServerSession, stream_id: int, request: RequestHead) -> ServerStream | None:
        """Return the stream of a new call, or send the refusal and return None."""
        session.calls_begun.streaming += 1
        refused = self.gate.refusal()
        if refused is not None:
            self.counts.started += 1
            self.counts.ended(refused.code)
            session.outbox.end_stream(stream_id, (*failure_response(refused), metadata.reason_header(refused)))
            return None
        return FastPathStream(self, session, stream_id, request)
