"""The life cycle of the streams of one connection (RFC 9113 section 5).

    HEADERS --> both sides may send --END_STREAM--> only the server may send --the response is written--> closed

Each side may send while its flow-control window has an entry: the client's in `receive_window_used`, and the server's
in `outbox.send_windows`.

A reset from either side closes a stream at any point. Receive windows are reopened as soon as data is read, so the
receiver must bound what it buffers. Frames that cost work but carry no request are charged to the flood limit.
"""

from typing import Final, Protocol, final

from kvstore.rpc.http2.fields import SharedFields
from kvstore.rpc.http2.flood_limit import FloodLimit
from kvstore.rpc.http2.frames import (
    CONNECTION_ID,
    END_STREAM,
    NO_FLAGS,
    NO_STREAM,
    PADDED,
    RST_STREAM,
    UINT31_MAX,
    WINDOW_UPDATE,
    Reason,
    Violation,
    uint32,
    unpadded,
)
from kvstore.rpc.http2.headers import CallHeaders, HeaderDecoder
from kvstore.rpc.http2.outbox import FrameOutbox
from kvstore.rpc.options import ServerOptions

_HEADER_INFLATION_MAX: Final = 4  # how many times larger than their encoded block headers may plausibly be
_USUAL_HEADER_BYTES: Final = 8 * 1024  # headers up to this size are never charged to the flood limit
# Oversized headers are charged to the flood limit as one useless frame for every this many bytes.
_HEADER_BYTES_PER_USELESS_FRAME: Final = 128


class Receiver(Protocol):
    """Receives the events of a connection. Its methods may send, and may raise Violation."""

    def on_request(self, stream_id: int, call_headers: CallHeaders) -> None: ...
    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None: ...
    def on_ping(self) -> None: ...
    def on_pong(self, opaque: bytes) -> None: ...


@final
class Streams:
    def __init__(self, options: ServerOptions, outbox: FrameOutbox, flood_limit: FloodLimit) -> None:
        self._outbox = outbox
        self._flood_limit = flood_limit
        self._header_decoder = HeaderDecoder()
        self._streams_max = options.max_concurrent_streams
        self._header_bytes_max = options.metadata_bytes_max
        self.closed: list[int] = []  # closed streams, each listed once; the session empties the list

        self._highest_opened_id = NO_STREAM
        self.highest_allowed_id = UINT31_MAX  # higher stream IDs are refused
        self._highest_reset_by_server = NO_STREAM
        self._latest_reset_by_client = NO_STREAM

        # A receive window is reopened with WINDOW_UPDATE when half of it is used.
        self._stream_update_bytes = options.stream_window_bytes // 2
        self._connection_update_bytes = options.connection_window_bytes // 2
        self._connection_window_used = 0  # bytes received since the connection's window was last reopened
        # For each stream that the client may still send on: bytes received since the stream's last WINDOW_UPDATE.
        self.receive_window_used: dict[int, int] = {}
        self._content_bytes_left: dict[int, int] = {}  # bytes still expected on streams with a content-length

    def _client_may_send(self, stream_id: int) -> bool:
        return stream_id in self.receive_window_used

    def _server_may_send(self, stream_id: int) -> bool:
        return stream_id in self._outbox.send_windows

    def check_begun(self, stream_id: int) -> None:
        """Raise Violation unless the client has opened this stream or a later one. Client streams have odd IDs."""
        if stream_id > self._highest_opened_id or not stream_id & 1:
            raise Violation(f"a frame on stream {stream_id}, which has not begun")

    def refuse_new(self) -> None:
        self.highest_allowed_id = min(self.highest_allowed_id, self._highest_opened_id)

    # Receiving

    def on_header_block(self, stream_id: int, flags: int, block: bytes, receiver: Receiver) -> None:
        """Process a complete header block, which normally opens a stream."""
        if not stream_id & 1:  # a client's streams have odd IDs
            raise Violation(f"HEADERS on stream {stream_id}")

        call_headers = self._header_decoder.read(block)  # always decode, since the block may change the HPACK table
        fields = call_headers.fields
        outbox = self._outbox
        if fields.size > _USUAL_HEADER_BYTES:
            self._charge_for_large_headers(fields.size, len(block))
        if stream_id <= self._highest_opened_id:
            self._on_later_header_block(stream_id, flags, fields, receiver)
            return

        self._highest_opened_id = stream_id
        if not fields.is_request:
            self._refuse(stream_id, Reason.PROTOCOL_ERROR)
            return
        has_room = len(outbox.send_windows) < self._streams_max
        is_after_goaway = stream_id > self.highest_allowed_id
        if not has_room or is_after_goaway:
            self._refuse(stream_id, Reason.REFUSED_STREAM)
            return

        # Open the stream in both directions.
        outbox.send_windows[stream_id] = outbox.initial_window
        self.receive_window_used[stream_id] = 0
        if fields.content_length is not None:
            self._content_bytes_left[stream_id] = fields.content_length
        receiver.on_request(stream_id, call_headers)
        if flags & END_STREAM:
            self.on_data(stream_id, END_STREAM, b"", receiver)

    def _charge_for_large_headers(self, decoded_bytes: int, encoded_bytes: int) -> None:
        """Penalise headers that exceed the limit, or that were inflated by repeating an HPACK table entry."""
        is_inflated = decoded_bytes > _USUAL_HEADER_BYTES + _HEADER_INFLATION_MAX * encoded_bytes
        if is_inflated or decoded_bytes > self._header_bytes_max:
            self._flood_limit.charge(useless_frames=decoded_bytes // _HEADER_BYTES_PER_USELESS_FRAME)

    def _on_later_header_block(self, stream_id: int, flags: int, fields: SharedFields, receiver: Receiver) -> None:
        """Process a header block on a stream that has already begun, where only trailers are valid."""
        if fields.is_trailer and flags & END_STREAM:  # trailers, which only end the request
            self.on_data(stream_id, END_STREAM, b"", receiver)
        elif self._client_may_send(stream_id):  # other headers in the middle of a request
            self.reset_for_mistake(stream_id, Reason.PROTOCOL_ERROR)
        elif fields.is_request and not self._server_may_send(stream_id):  # a new request with an old ID
            raise Violation(f"a request on stream {stream_id}, although stream {self._highest_opened_id} has begun")
        else:  # headers after the end of the request
            self.reset_for_mistake(stream_id, Reason.STREAM_CLOSED)

    def on_data(self, stream_id: int, flags: int, payload: bytes, receiver: Receiver) -> None:
        """Process a DATA frame: reopen the receive windows, and pass the payload to the receiver."""
        size = len(payload)  # padding counts against the windows too
        is_last = flags & END_STREAM != 0
        self._connection_window_used += size
        if self._connection_window_used > self._connection_update_bytes:
            self._reopen_connection_window()

        if flags & PADDED:
            payload = unpadded(payload)
        if stream_id not in self.receive_window_used:  # `_client_may_send`, inlined since this runs for every frame
            self._on_unexpected_data(stream_id)
            return
        if self._content_bytes_left:  # rare: gRPC clients send no content-length
            agrees_with_length = self._count_against_length(stream_id, len(payload), is_last)
            if not agrees_with_length:
                self.reset_for_mistake(stream_id, Reason.PROTOCOL_ERROR)
                return

        if is_last:
            del self.receive_window_used[stream_id]  # from now on, only the server may send
        else:
            window_used = self.receive_window_used[stream_id] + size
            self.receive_window_used[stream_id] = window_used
            if window_used > self._stream_update_bytes:
                self._reopen_stream_window(stream_id)

        if is_last or payload:
            receiver.on_data(stream_id, payload, is_last)
        else:
            self._flood_limit.charge(useless_frames=1)

    def _reopen_connection_window(self) -> None:
        self._outbox.send_frame(WINDOW_UPDATE, NO_FLAGS, CONNECTION_ID, uint32(self._connection_window_used))
        self._connection_window_used = 0

    def _reopen_stream_window(self, stream_id: int) -> None:
        self._outbox.send_frame(WINDOW_UPDATE, NO_FLAGS, stream_id, uint32(self.receive_window_used[stream_id]))
        self.receive_window_used[stream_id] = 0

    def _on_unexpected_data(self, stream_id: int) -> None:
        """Handle data on a stream on which the client may no longer send.

        Such data is legal in one case: the server has reset the stream, and the client sent the data before the reset
        reached it. Legal data is ignored, and any other data gets a reset.

        The server does not remember how each stream was closed. It assumes that it may have reset any closed stream up
        to `_highest_reset_by_server`. The exception is `_latest_reset_by_client`: the client has reset that stream
        itself, and so knew that it was closed.
        """
        self.check_begun(stream_id)
        if self._server_may_send(stream_id):  # the request was complete, and the response is still open
            self.reset_for_mistake(stream_id, Reason.STREAM_CLOSED)
            return

        may_have_crossed_reset = (
            stream_id <= self._highest_reset_by_server and stream_id != self._latest_reset_by_client
        )
        if may_have_crossed_reset:
            return
        # The reset below raises `_highest_reset_by_server` to at least this stream. With the exception cleared as well,
        # further data on the stream counts as legal, and gets no second reset.
        self._latest_reset_by_client = NO_STREAM
        self._refuse(stream_id, Reason.STREAM_CLOSED)

    def _count_against_length(self, stream_id: int, size: int, is_last: bool) -> bool:
        """Count received bytes, and return whether they agree with the stream's content-length."""
        missing = self._content_bytes_left.pop(stream_id, None)
        if missing is None:
            return True
        if is_last:
            return size == missing
        self._content_bytes_left[stream_id] = missing - size
        return size <= missing

    # Resetting

    def reset(self, stream_id: int, reason: Reason) -> None:
        """Reset a stream and drop its queued data."""
        if self._client_may_send(stream_id) or self._server_may_send(stream_id):
            self._close_stream(stream_id)
            self._send_reset(stream_id, reason)

    def on_reset_by_client(self, stream_id: int) -> None:
        self.check_begun(stream_id)
        self._close_stream(stream_id)
        self._latest_reset_by_client = stream_id

    def reset_for_mistake(self, stream_id: int, reason: Reason) -> None:
        """Reset a stream because of the client's mistake, and charge that to the flood limit."""
        self._flood_limit.charge(useless_frames=1)
        self.reset(stream_id, reason)

    def _refuse(self, stream_id: int, reason: Reason) -> None:
        """Send a reset for a stream that is not open, and charge that to the flood limit."""
        self._flood_limit.charge(useless_frames=1)
        self._send_reset(stream_id, reason)

    def _send_reset(self, stream_id: int, reason: Reason) -> None:
        self._highest_reset_by_server = max(self._highest_reset_by_server, stream_id)
        self._outbox.send_frame(RST_STREAM, NO_FLAGS, stream_id, uint32(int(reason)))

    def _close_stream(self, stream_id: int) -> None:
        self.receive_window_used.pop(stream_id, None)
        self._content_bytes_left.pop(stream_id, None)
        if self._outbox.drop_stream(stream_id):
            self.closed.append(stream_id)
