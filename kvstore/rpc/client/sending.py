"""The sending half of a client's HTTP/2 connection, addressed by stream ID.

Receive windows are reopened manually, as messages are read. With the library's automatic updates, bytes of the
connection window are lost when a stream is reset in the middle of a frame. Unacknowledged bytes are therefore counted
here.
"""

from collections.abc import Callable
from typing import Final

from kvstore.rpc.client import nghttp2
from kvstore.rpc.options import ChannelOptions
from kvstore.rpc.wire.session import Flusher, Http2Session

# A write waits while more than this many bytes of its stream are blocked by flow control.
QUEUED_BYTES_MAX: Final = 64 * 1024


class ClientSending[S](Http2Session):
    """The sending half of a session. `S` is the stream type, which only the subclass needs to know."""

    def __init__(self, flusher: Flusher, options: ChannelOptions, keepalive_seconds: float) -> None:
        super().__init__(flusher, keepalive_seconds, options.keepalive_timeout_ms / 1000)
        self.connection = nghttp2.client_connection(
            header_bytes_max=options.metadata_bytes_max,
            stream_window=options.stream_window_bytes,
            connection_window=options.connection_window_bytes,
        )
        self.streams: dict[int, S] = {}
        # Maps the ID of a stream whose send queue is full to the callback that wakes its writers.
        self.blocked_writers: dict[int, Callable[[], None]] = {}
        self.unacknowledged_bytes = 0  # bytes received but not yet acknowledged
        self._has_reset = False  # whether any stream has been reset
        self._has_sent_request: set[int] = set()  # streaming calls that have sent a request, and so cannot be retried

    def send(self, stream_id: int, body: bytes) -> bool:
        """Queue a request and schedule a write. Return False if the stream or the connection is closed."""
        self._has_sent_request.add(stream_id)
        if not nghttp2.send_data(self.connection, stream_id, body):
            return False
        self.schedule_flush()
        return True

    def send_now(self, stream_id: int, body: bytes) -> bool:
        """Queue a request, and write what flow control allows. Return True if the kernel is known to have all of it."""
        self._has_sent_request.add(stream_id)
        transport = self._transport
        if transport is None or self.is_closed or not nghttp2.send_data(self.connection, stream_id, body):
            return False
        sent_before = self.sent_bytes
        self.send_all()
        is_written = not self.is_closed and self.sent_bytes - sent_before > len(body)
        # A TLS transport does not count the buffer below it, where uvloop before 0.23 holds every small write.
        return is_written and not transport.get_write_buffer_size() and transport.get_extra_info("ssl_object") is None

    def has_sent(self, stream_id: int) -> bool:
        return stream_id in self._has_sent_request

    def is_full(self, stream_id: int) -> bool:
        return not self.is_closed and self.connection.queued_body_size(stream_id) > QUEUED_BYTES_MAX

    def half_close(self, stream_id: int) -> None:
        nghttp2.half_close(self.connection, stream_id)
        self.schedule_flush()

    def reset(self, stream_id: int, code: int) -> None:
        """Reset a stream. Data that still arrives on it is acknowledged immediately."""
        if self.streams.pop(stream_id, None) is None:
            return
        self.forget(stream_id)
        self._has_reset = True
        nghttp2.reset(self.connection, stream_id, code)
        self.schedule_flush()

    def forget(self, stream_id: int) -> None:
        self.blocked_writers.pop(stream_id, None)
        self._has_sent_request.discard(stream_id)

    def acknowledge(self, size: int, stream_id: int) -> None:
        """Acknowledge received bytes, so that the server may send more."""
        self.unacknowledged_bytes -= size
        if not self.is_closed:
            nghttp2.acknowledge(self.connection, stream_id, size)
            self.schedule_flush()
