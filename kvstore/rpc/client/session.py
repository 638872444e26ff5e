"""The receiving half of a client's HTTP/2 connection: dispatches the server's frames to streams.

A session retires when it stops accepting calls: it then drains, which lets its open calls finish, or is already closed.
The connector opens a new session for later calls.

A session retires after a GOAWAY, when its socket is lost, or when its receive window has leaked. The window leaks if a
stream is reset in the middle of a frame: the bytes of that frame may never be credited back to the connection. The
session detects this when it has acknowledged every received byte and the window is still too small.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, final

from kvstore.errors import Code, KvError
from kvstore.rpc.client import nghttp2
from kvstore.rpc.client.nghttp2 import (
    ConnectionClosed,
    DataReceived,
    ErrorCode,
    GoAwayReceived,
    Headers,
    PingAcknowledged,
    ResponseReceived,
    SettingsReceived,
    StreamClosed,
    TrailersReceived,
)
from kvstore.rpc.client.probe import Probe
from kvstore.rpc.client.sending import ClientSending
from kvstore.rpc.client.status import (
    DEADLINE,
    NO_TRAILERS,
    Status,
    status_of_bad_headers,
    status_of_reset,
    status_of_trailers,
)
from kvstore.rpc.client.stream import OK, Stream
from kvstore.rpc.options import ChannelOptions
from kvstore.rpc.wire.deadlines import NO_BUCKET
from kvstore.rpc.wire.framing import ENCODINGS, IDENTITY
from kvstore.rpc.wire.metadata import size_of
from kvstore.rpc.wire.session import Flusher

STREAMS_SETTING: Final = 3  # SETTINGS_MAX_CONCURRENT_STREAMS
HEADER_LIST_SETTING: Final = 6  # SETTINGS_MAX_HEADER_LIST_SIZE
HEADER_BYTES_MAX: Final = 1024 * 1024  # larger headers would close the connection
WRITE_BYTES: Final = 256 * 1024  # maximum number of bytes taken from the Connection per write
# libnghttp2 reports only complete frames, so a partial frame may use this much of the window without our knowledge.
FRAME_BYTES: Final = 16 * 1024


@final
class ClientSession(ClientSending[Stream]):
    def __init__(
        self,
        flusher: Flusher,
        options: ChannelOptions,
        keepalive_seconds: float,
        on_retired: Callable[["ClientSession"], None],
        on_unresponsive: Callable[["ClientSession"], None],
    ) -> None:
        """Create the session of a new connection.

        on_retired: called when the session starts draining, and again when it is closed.
        on_unresponsive: called repeatedly while the server responds neither to a call nor to a ping.
        """
        super().__init__(flusher, options, keepalive_seconds)
        # Resolves when the server's settings arrive, or fails with OSError
        self.ready: asyncio.Future[None] = self._loop.create_future()
        self.is_draining = False  # the connection accepts no new calls
        self.streams_max = 2**31  # the server's limit of concurrent streams; libnghttp2 queues further streams
        self.has_leaked_window = False
        # The keepalive interval for the connection that replaces this one
        self.next_keepalive_seconds = keepalive_seconds
        self.shut_down_direct_connection: Callable[[], None] | None = None  # set by direct.py
        self._probe = Probe(self, options.probe_ms / 1000, partial(on_unresponsive, self))
        self._on_retired = on_retired
        self._options = options
        # libnghttp2 reopens the window when half of it is used, so an intact window stays above this size.
        self._window_min = options.connection_window_bytes // 2 - FRAME_BYTES
        self._peer_header_bytes_max = HEADER_BYTES_MAX
        self._goaway_text = ""  # the text of the peer's GOAWAY
        # The last valid response headers and trailers. Most responses repeat them, so their validation can be skipped.
        self._known_headers: Headers = ()
        self._known_trailers: Headers = ()
        self._known_status: Status = NO_TRAILERS
        self._handlers: dict[type[nghttp2.Event], Callable[[Any], None]] = {
            ResponseReceived: self._on_response,
            DataReceived: self._on_data,
            TrailersReceived: self._on_trailers,
            StreamClosed: self._on_closed,
            SettingsReceived: self._on_settings,
            GoAwayReceived: self._on_goaway,
            PingAcknowledged: self._on_pong,
            ConnectionClosed: self._on_connection_closed,
        }

    # For the connector

    def open(self, stream: Stream) -> bool:
        """Start a call, or fail it if its metadata is too large. Return False if the connection takes no more calls."""
        head = stream.request_headers()
        if stream.metadata_headers and stream.headers_exceed(self._peer_header_bytes_max):
            size = size_of(head)
            limit = self._peer_header_bytes_max
            text = f"to-be-sent initial metadata size exceeds peer limit ({size} vs. {limit})"
            stream.end(Code.RESOURCE_EXHAUSTED, text)
            return True

        stream_id = nghttp2.open_stream(self.connection, head)
        if stream_id == nghttp2.NO_STREAM:
            return False
        self.streams[stream_id] = stream
        stream.session = self
        stream.stream_id = stream_id

        body = stream.body
        if body is not None:
            stream.is_half_closed = True
            nghttp2.message(self.connection, stream_id, body)
        elif stream.is_half_closed:
            nghttp2.end(self.connection, stream_id)
        if not self.is_flush_scheduled:
            self.flusher.schedule_flush(self)

        probe = self._probe
        probe.has_new_call = True
        if probe.timer is None and self._options.probe_ms:
            probe.start_timer()
        return True

    @property
    def is_unresponsive(self) -> bool:
        return not self.is_closed and self._probe.is_unanswered

    def drain(self) -> None:
        """Accept no new calls, and close the connection when the last call has finished."""
        if not self.is_draining:
            self._retire()
        if not self.streams:
            self.close("drained")

    def _retire(self) -> None:
        self.is_draining = True
        if self.shut_down_direct_connection is not None:
            self.shut_down_direct_connection()
        self._on_retired(self)

    # For Session

    def receive(self, data: bytes) -> None:
        connection = self.connection
        self._probe.sent_bytes_at_last_read = self.sent_bytes
        try:
            connection.receive_data(data)
        except nghttp2.NGH2Error as error:
            self.fail(str(error))
            return
        self._dispatch()
        if connection.want_write or not connection.want_read:
            self.schedule_flush()

    def send_all(self) -> None:
        connection = self.connection
        try:
            has_room = not self.is_socket_full
            while has_room:
                data = connection.data_to_send(WRITE_BYTES)
                if not data:
                    break
                has_room = self.write(data) and len(data) == WRITE_BYTES
        except nghttp2.NGH2Error as error:
            self.fail(str(error))
            return

        is_finished = not connection.want_read and not connection.want_write
        if is_finished and self._transport is not None:
            self._transport.close()
        # Sending can produce events, for example when the last frame closes a stream. Handle them here, because there
        # may never be another read.
        self._dispatch()
        self._after_flush()

    def ping(self, opaque: bytes) -> None:
        with suppress(nghttp2.NGH2Error):  # the connection is closing
            self.connection.ping(opaque)
        self._probe.count_ping()

    def fail(self, reason: str) -> None:
        """Handle a protocol error of the peer: try to send what is queued, which may include a GOAWAY, and close."""
        with suppress(nghttp2.NGH2Error):  # the library may have closed the connection already
            self.write(self.connection.data_to_send())
        self.close(reason)

    def _dispatch(self) -> None:
        """Pass the events to their handlers. Sending causes events too."""
        handlers = self._handlers
        for event in self.connection.events():
            if self.is_closed:
                return
            handler = handlers.get(type(event))
            if handler is not None:
                handler(event)

    def _after_flush(self) -> None:
        """Wake the writers that have room again, and drain the connection if resets have shrunk its window."""
        if self.is_closed:
            return
        if self.blocked_writers:
            writable = [stream_id for stream_id in self.blocked_writers if not self.is_full(stream_id)]
            for stream_id in writable:
                wake_writers = self.blocked_writers.pop(stream_id)
                wake_writers()

        if not self._has_reset or self.is_draining:
            return
        if not self.unacknowledged_bytes and self.connection.local_window_size < self._window_min:
            self.has_leaked_window = True
            self.drain()

    def is_in_use(self) -> bool:
        return bool(self.streams) or self._options.keepalive_without_calls

    def lost(self, reason: str) -> None:
        if not self.ready.done():
            self.ready.set_exception(ConnectionError(reason))
            self.ready.exception()  # marks the exception as retrieved, since nobody may be waiting any more
        self._probe.stop()

        streams = self.streams
        self.streams = {}
        self.blocked_writers.clear()
        text = f"Socket closed: {self._goaway_text or reason}"
        self._retire()
        for stream in streams.values():
            stream.end(Code.UNAVAILABLE, text)

    # Events

    def _on_response(self, event: ResponseReceived) -> None:
        stream = self.streams.get(event.stream_id)
        if stream is None:
            return
        headers = event.headers
        if event.end_stream:
            # A trailers-only response. Without a gRPC status, as from a proxy, the HTTP status decides.
            status = status_of_trailers(headers) or status_of_bad_headers(headers) or NO_TRAILERS
            self._finish(stream, status, headers)
        elif headers == self._known_headers:
            stream.on_headers(headers, IDENTITY)
        else:
            self._accept_or_refuse_headers(stream, headers)

    def _accept_or_refuse_headers(self, stream: Stream, headers: Headers) -> None:
        failure = status_of_bad_headers(headers)
        size = size_of(headers)
        encoding = ENCODINGS.get(dict(headers).get(b"grpc-encoding", b"identity"))
        if failure is not None:
            stream.reset_and_end(*failure)
        elif size > self._options.metadata_bytes_max:
            stream.reset_and_end(*self._metadata_too_large(size))
        elif encoding is None:
            stream.reset_and_end(Code.INTERNAL, "the server used an unsupported compression")
        else:
            if encoding == IDENTITY:
                self._known_headers = headers
            stream.on_headers(headers, encoding)

    def _metadata_too_large(self, size: int) -> Status:
        text = f"received metadata size exceeds limit ({size} vs. {self._options.metadata_bytes_max})"
        return Code.RESOURCE_EXHAUSTED, text

    def _on_data(self, event: DataReceived) -> None:
        data = event.data
        size = len(data)
        stream = self.streams.get(event.stream_id)
        self.unacknowledged_bytes += size
        self._probe.pings_without_data = 0
        if stream is None:
            self.acknowledge(size, event.stream_id)
            return

        try:
            consumed = stream.on_data(data)
        except KvError as error:
            self.acknowledge(size, event.stream_id)
            stream.fail(error)
            return
        if consumed:
            self.unacknowledged_bytes -= consumed
            nghttp2.acknowledge(self.connection, event.stream_id, consumed)
        if event.end_stream and event.stream_id in self.streams:
            self._finish(stream, NO_TRAILERS, headers=())

    def _on_trailers(self, event: TrailersReceived) -> None:
        stream = self.streams.get(event.stream_id)
        if stream is None:
            return
        headers = event.headers
        if headers == self._known_trailers:
            self._finish(stream, self._known_status, headers)
            return

        status = status_of_trailers(headers) or NO_TRAILERS
        size = size_of(headers)
        if size > self._options.metadata_bytes_max:
            self._finish(stream, self._metadata_too_large(size), headers=())
            return
        self._known_trailers = headers
        self._known_status = status
        self._finish(stream, status, headers)

    def _finish(self, stream: Stream, status: Status, headers: Headers) -> None:
        """Finish a call that the server has completed, and stop sending on it."""
        if not stream.is_half_closed or self.connection.queued_body_size(stream.stream_id):
            self.reset(stream.stream_id, ErrorCode.NO_ERROR)
        else:
            del self.streams[stream.stream_id]

        deframer = stream.deframer
        if deframer is not None and not deframer.is_between_messages:
            code, _ = status
            if code is OK:
                status = (Code.INTERNAL, "the server ended the call within a message")
        stream.on_trailers(status, headers)

    def _on_closed(self, event: StreamClosed) -> None:
        stream = self.streams.pop(event.stream_id, None)
        if stream is not None:
            self._retry_or_fail(stream, event)
        if self.is_draining and not self.streams:
            self.close("drained")

    def _retry_or_fail(self, stream: Stream, event: StreamClosed) -> None:
        """Handle a stream that was closed without a status."""
        can_send = event.local_error is None or isinstance(event.local_error, nghttp2.ConnectionClosingError)
        is_retried = event.error_code == ErrorCode.REFUSED_STREAM and can_send and stream.may_retry
        self._forget(stream.stream_id)
        if is_retried:
            stream.retry()
            return

        code, details = status_of_reset(event.error_code) if event.error_code else NO_TRAILERS
        if event.local_error is not None:
            details = str(event.local_error)
            # The library reports oversized headers in the text of its error.
            if "header" in details and "exceeds" in details:
                code = Code.RESOURCE_EXHAUSTED
        has_deadline = stream.deadline_bucket != NO_BUCKET
        is_overdue = has_deadline and stream.deadline <= self._loop.time()
        # A server may cancel a stream whose deadline has passed before our own timer has fired.
        if code is Code.CANCELLED and is_overdue:
            code, details = DEADLINE
        stream.end(code, details)

    def _on_settings(self, event: SettingsReceived) -> None:
        self.streams_max = event.settings.get(STREAMS_SETTING, self.streams_max)
        limit = event.settings.get(HEADER_LIST_SETTING, HEADER_BYTES_MAX)
        self._peer_header_bytes_max = min(limit, HEADER_BYTES_MAX)
        if not self.ready.done():
            self.ready.set_result(None)

    def _on_goaway(self, event: GoAwayReceived) -> None:
        """Drain the connection, and retry or fail the calls that the server says it has not processed."""
        if event.error_code:
            text = event.debug_data.decode("utf-8", "replace")
            self._goaway_text = f"GOAWAY received; Error code: {event.error_code}; Debug Text: {text}"
        if event.error_code == ErrorCode.ENHANCE_YOUR_CALM and event.debug_data == b"too_many_pings":
            self.next_keepalive_seconds *= 2  # gRPC requires this of its clients

        self._retire()
        unprocessed = [stream_id for stream_id in self.streams if stream_id > event.last_stream_id]
        for stream_id in unprocessed:
            stream = self.streams.pop(stream_id, None)
            if stream is None:
                continue  # another stream's callback has cancelled this stream in the meantime
            nghttp2.reset(self.connection, stream_id, ErrorCode.CANCEL)
            is_retried = stream.may_retry
            self._forget(stream_id)
            if is_retried:
                stream.retry()
            else:
                stream.end(
                    Code.UNAVAILABLE,
                    self._goaway_text or "the server is closing the connection and did not process the call",
                )
        self.drain()

    def _on_pong(self, event: PingAcknowledged) -> None:
        self.pong(event.opaque_data)

    def _on_connection_closed(self, event: ConnectionClosed) -> None:
        self.fail(self._goaway_text or f"HTTP/2 error {event.error_code}")
