"""A client's HTTP/2 connection: starts calls, moves bytes between the socket and libnghttp2, and retires.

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

from kvstore.errors import Code
from kvstore.rpc.client import nghttp2
from kvstore.rpc.client.nghttp2 import (
    ConnectionClosed,
    DataReceived,
    ErrorCode,
    GoAwayReceived,
    PingAcknowledged,
    ResponseReceived,
    SettingsReceived,
    StreamClosed,
    TrailersReceived,
)
from kvstore.rpc.client.probe import Probe
from kvstore.rpc.client.response_reader import ResponseReader
from kvstore.rpc.client.sending import ClientSending
from kvstore.rpc.client.status import (
    Status,
    status_of_closed,
)
from kvstore.rpc.client.stream import Stream
from kvstore.rpc.options import ChannelOptions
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
    """One connection, built on two base classes.

    `Session` owns the socket and keepalive: `write`, `sent_bytes`, `schedule_flush`, `close` and `pong`.
    `ClientSending` owns libnghttp2's `connection`, the open `streams`, and their flow control:

        is_full(id)             whether a stream's send queue is full
        blocked_writers         by stream ID, the callback that wakes those who wait for room in that queue
        unacknowledged_bytes    received bytes that have not been returned to the receive window
        _has_reset              whether this client has reset any stream
    """

    def __init__(
        self,
        flusher: Flusher,
        options: ChannelOptions,
        keepalive_seconds: float,
        on_retired: Callable[[ClientSession], None],
        on_unresponsive: Callable[[ClientSession], None],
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
        # Pings the server when calls get no response.
        self._probe = Probe(self, options.probe_ms / 1000, partial(on_unresponsive, self))
        self._on_retired = on_retired
        self._options = options
        # libnghttp2 reopens the window when half of it is used, so an intact window stays above this size.
        self._window_min = options.connection_window_bytes // 2 - FRAME_BYTES
        self._peer_header_bytes_max = HEADER_BYTES_MAX
        self._goaway_text = ""  # the text of the peer's GOAWAY

        responses = ResponseReader(self, self._probe, options.metadata_bytes_max)
        self._handlers: dict[type[nghttp2.Event], Callable[[Any], None]] = {
            ResponseReceived: responses.on_response,
            DataReceived: responses.on_data,
            TrailersReceived: responses.on_trailers,
            StreamClosed: self._on_closed,
            SettingsReceived: self._on_settings,
            GoAwayReceived: self._on_goaway,
            PingAcknowledged: self._on_pong,
            ConnectionClosed: self._on_connection_closed,
        }

    # For the connector

    def take_call(self, stream: Stream) -> bool:
        """Start a call. Return False if it needs another connection, and True if it has started or failed for good."""
        headers = stream.request_headers()
        if stream.metadata_headers and stream.headers_exceed(self._peer_header_bytes_max):
            self._fail_oversized(stream, size_of(headers))
            return True

        stream_id = nghttp2.open_stream(self.connection, headers)
        if stream_id == nghttp2.NO_STREAM:
            return False
        self.streams[stream_id] = stream
        stream.session = self
        stream.stream_id = stream_id

        body = stream.unary_request
        if body is not None:
            stream.is_half_closed = True
            nghttp2.send_last_data(self.connection, stream_id, body)
        elif stream.is_half_closed:  # a streaming call that finished sending before it had a connection
            nghttp2.half_close(self.connection, stream_id)

        # `schedule_flush` and the update of the probe are inlined, since this runs for every request.
        if not self.is_flush_scheduled:
            self.flusher.schedule_flush(self)
        probe = self._probe
        probe.has_new_call = True
        if probe.timer is None and self._options.probe_ms:
            probe.start_timer()
        return True

    def _fail_oversized(self, stream: Stream, header_bytes: int) -> None:
        text = f"to-be-sent initial metadata size exceeds peer limit ({header_bytes} vs. {self._peer_header_bytes_max})"
        stream.end(Code.RESOURCE_EXHAUSTED, text)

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

    # Called by the base class Session

    def receive(self, data: bytes) -> None:
        connection = self.connection
        self._probe.sent_bytes_at_last_read = self.sent_bytes
        try:
            connection.receive_data(data)
        except nghttp2.NGH2Error as error:
            self.fail(str(error))
            return
        self._dispatch()
        must_write_or_close = connection.want_write or not connection.want_read
        if must_write_or_close:
            self.schedule_flush()

    def send_all(self) -> None:
        """Write what the socket accepts, and then handle what the writing has finished or unblocked."""
        connection = self.connection
        try:
            while not self.is_socket_full:
                data = connection.data_to_send(WRITE_BYTES)
                if not data:
                    break
                has_room = self.write(data)
                is_last_piece = len(data) != WRITE_BYTES
                if not has_room or is_last_piece:
                    break
        except nghttp2.NGH2Error as error:
            self.fail(str(error))
            return

        is_finished = not connection.want_read and not connection.want_write
        if is_finished and self._transport is not None:
            self._transport.close()

        # Sending can produce events, for example when the last frame closes a stream. Handle them here, because there
        # may never be another read.
        self._dispatch()
        if self.is_closed:
            return
        if self.blocked_writers:
            self._wake_writers()
        if self._has_reset and not self.is_draining:  # only a reset can leak the window
            self._drain_if_window_leaked()

    def ping(self, opaque: bytes) -> None:
        with suppress(nghttp2.NGH2Error):  # the connection is closing
            self.connection.ping(opaque)
        self._probe.count_ping()

    def fail(self, reason: str) -> None:
        """Handle a protocol error of the peer: try to send what is queued, which may include a GOAWAY, and close."""
        with suppress(nghttp2.NGH2Error):  # the library may have closed the connection already
            self.write(self.connection.data_to_send())
        self.close(reason)

    def is_in_use(self) -> bool:
        """Return whether keepalive pings should be sent."""
        return bool(self.streams) or self._options.keepalive_without_calls

    def lost(self, reason: str) -> None:
        """Fail all open calls, because the socket has closed."""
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

    # After reading or writing

    def _dispatch(self) -> None:
        """Pass the events to their handlers. Sending causes events too."""
        handlers = self._handlers
        for event in self.connection.events():
            if self.is_closed:
                return
            handler = handlers.get(type(event))
            if handler is not None:
                handler(event)

    def _wake_writers(self) -> None:
        writable = [stream_id for stream_id in self.blocked_writers if not self.is_full(stream_id)]
        for stream_id in writable:
            wake = self.blocked_writers.pop(stream_id)
            wake()

    def _drain_if_window_leaked(self) -> None:
        if not self.unacknowledged_bytes and self.connection.local_window_size < self._window_min:
            self.has_leaked_window = True
            self.drain()

    # Events

    def _on_closed(self, event: StreamClosed) -> None:
        # ResponseReader removes a stream when its status arrives, so a stream that is still listed has none.
        stream = self.streams.pop(event.stream_id, None)
        if stream is not None:
            self._on_closed_without_status(stream, event)
        if self.is_draining and not self.streams:
            self.close("drained")

    def _on_closed_without_status(self, stream: Stream, event: StreamClosed) -> None:
        # A local error would recur on another connection, unless it only says that this connection is closing.
        is_resendable = event.local_error is None or isinstance(event.local_error, nghttp2.ConnectionClosingError)
        is_unprocessed = event.error_code == ErrorCode.REFUSED_STREAM and is_resendable
        is_overdue = stream.has_deadline and stream.deadline <= self._loop.time()
        self._retry_or_fail(stream, status_of_closed(event, is_overdue=is_overdue), is_unprocessed=is_unprocessed)

    def _retry_or_fail(self, stream: Stream, failure: Status, *, is_unprocessed: bool) -> None:
        should_retry = is_unprocessed and stream.may_retry
        self.forget(stream.stream_id)  # erases the record of sent requests, which `may_retry` reads
        if should_retry:
            stream.retry()
        else:
            stream.end(*failure)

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

        self._retire()  # first, so that the retries below go to another connection
        unprocessed = [stream_id for stream_id in self.streams if stream_id > event.last_stream_id]
        for stream_id in unprocessed:
            stream = self.streams.pop(stream_id, None)
            if stream is None:
                continue  # it has ended while an earlier stream was retried or failed
            nghttp2.reset(self.connection, stream_id, ErrorCode.CANCEL)
            details = self._goaway_text or "the server is closing the connection and did not process the call"
            self._retry_or_fail(stream, (Code.UNAVAILABLE, details), is_unprocessed=True)
        self.drain()  # closes the connection if no call is left

    def _on_pong(self, event: PingAcknowledged) -> None:
        self.pong(event.opaque_data)

    def _on_connection_closed(self, event: ConnectionClosed) -> None:
        self.fail(self._goaway_text or f"HTTP/2 error {event.error_code}")
