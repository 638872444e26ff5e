"""Parse and validate the frames that a client sends after the preface (RFC 9113 sections 5 and 6).

The two directions of a stream close separately. The client may send while the stream is in `_receive_window_used`, and
the server may send while it is in `outbox.send_windows`. A stream is closed when the server has finished its response
or either side has reset it. Priorities are validated but have no effect, and server push is not supported.

Receive windows are reopened as soon as data is read, so the receiver must bound what it buffers.

A client's mistake either resets one stream, or raises Violation, which closes the connection.

A frame is called useless if it costs the server work but carries no request. The flood limit counts such frames, and
raises Violation if a client sends too many. Unusually expensive frames are charged as several useless frames.
"""

from collections.abc import Callable
from struct import Struct
from typing import Final, Protocol, final

from kvstore.rpc.http2.flood_limit import FloodLimit
from kvstore.rpc.http2.frames import (
    ACK,
    CONNECTION_ID,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_PREFIX,
    FRAME_PREFIX_BYTES,
    GOAWAY,
    HAS_PRIORITY,
    HEADERS,
    INITIAL_WINDOW,
    NO_FLAGS,
    PADDED,
    PAYLOAD_BYTES_MAX,
    PING,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    UINT31_MAX,
    WINDOW_UPDATE,
    Reason,
    Setting,
    Violation,
    uint32,
    unpadded,
)
from kvstore.rpc.http2.headers import NO_CONTENT_LENGTH, CallHeaders, HeaderDecoder, SharedFields
from kvstore.rpc.http2.outbox import Outbox
from kvstore.rpc.options import ServerOptions

CONTINUATIONS_MAX: Final = 64
SETTINGS_MAX: Final = 32  # maximum number of settings per frame
UNREAD_BYTES_MAX: Final = 16 * 1024 * 1024  # maximum bytes of built frames waiting to be written to the socket

BANDWIDTH_PING: Final = bytes([2, 4, 16, 16, 9, 14, 7, 7])  # payload of grpc-go's bandwidth estimation pings

_ANY_KIND: Final = -1
_NO_STREAM: Final = 0
_HEADER_INFLATION_MAX: Final = 4  # how many times larger than their encoded block headers may plausibly be
_USUAL_HEADER_BYTES: Final = 8 * 1024  # headers up to this size are never charged to the flood limit
_FIXED_PAYLOAD_BYTES: Final = {PRIORITY: 5, RST_STREAM: 4, PING: 8, WINDOW_UPDATE: 4}  # by frame type
# Oversized headers are charged to the flood limit as one useless frame for every this many bytes.
_HEADER_BYTES_PER_USELESS_FRAME: Final = 128
# A setting that resizes the windows of all open streams is charged as one useless frame for every this many streams.
_WINDOWS_PER_USELESS_FRAME: Final = 64
_GOAWAY_BYTES_MIN: Final = 8
_SETTING: Final = Struct(">HI")  # identifier, value
# Takes data and an offset. Returns (payload size << 8 | frame type, flags, stream ID).
_unpack_frame_prefix: Final[Callable[[bytes, int], tuple[int, int, int]]] = FRAME_PREFIX.unpack_from


class Receiver(Protocol):
    """Receives the events of a connection. Its methods may send, and may raise Violation."""

    def on_request(self, stream_id: int, call_headers: CallHeaders) -> None: ...
    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None: ...
    def on_ping(self) -> None: ...
    def on_pong(self, opaque: bytes) -> None: ...


def _check_priority(stream_id: int, payload: bytes) -> None:
    depends_on = int.from_bytes(payload[:4], "big") & UINT31_MAX  # the top bit is the "exclusive" flag
    if stream_id in (CONNECTION_ID, depends_on):
        raise Violation(f"an invalid priority for stream {stream_id}")


def _is_valid_setting(key: int, value: int) -> bool:
    if key == Setting.ENABLE_PUSH:
        return value <= 1
    if key == Setting.MAX_FRAME_SIZE:
        return PAYLOAD_BYTES_MAX <= value < 2**24
    return True


@final
class _PartialHeaderBlock:
    """Collects a header block from a HEADERS frame and the CONTINUATION frames that follow it."""

    def __init__(self) -> None:
        self.flags = NO_FLAGS  # the flags of the HEADERS frame
        self._stream_id = _NO_STREAM
        self._fragments: list[bytes] = []

    def begin(self, stream_id: int, flags: int, payload: bytes) -> None:
        """Add the payload of the HEADERS frame, without its padding and priority."""
        if flags & PADDED:
            payload = unpadded(payload)
        if flags & HAS_PRIORITY:
            priority_bytes = _FIXED_PAYLOAD_BYTES[PRIORITY]
            if len(payload) < priority_bytes:
                raise Violation("a priority is cut off", Reason.FRAME_SIZE_ERROR)
            _check_priority(stream_id, payload)
            payload = payload[priority_bytes:]
        self.flags = flags
        self._stream_id = stream_id
        self._fragments.append(payload)

    def add_continuation(self, stream_id: int, payload: bytes) -> None:
        if not self._fragments or stream_id != self._stream_id:
            raise Violation("CONTINUATION without its HEADERS")
        if len(self._fragments) > CONTINUATIONS_MAX:
            raise Violation(f"more than {CONTINUATIONS_MAX} CONTINUATION frames", Reason.ENHANCE_YOUR_CALM)
        self._fragments.append(payload)

    def finish(self) -> bytes:
        """Return the complete block, and clear the fragments for the next block."""
        block = b"".join(self._fragments)
        self._fragments = []
        return block


@final
class Connection:
    """The HTTP/2 state of one connection, without I/O. Bytes enter by `receive` and leave by `take_output`."""

    def __init__(
        self, options: ServerOptions, now: Callable[[], float], schedule_flush: Callable[[], None] | None = None
    ) -> None:
        """`schedule_flush` is called when the memory budget has reset a stream, which it can do at any time."""
        self.outbox = Outbox(options.responses, self._reset_to_free_memory)
        self._schedule_flush = schedule_flush
        self.owes_bandwidth_ack = False  # the session must call `acknowledge_bandwidth_ping` soon
        self.closed_streams: list[int] = []  # closed streams, each listed once; the session empties the list
        self._streams_max = options.max_concurrent_streams
        self._header_bytes_max = options.metadata_bytes_max
        # A receive window is reopened with WINDOW_UPDATE when half of it is used.
        self._stream_update_bytes = options.stream_window_bytes // 2
        self._connection_update_bytes = options.connection_window_bytes // 2

        self._header_decoder = HeaderDecoder()
        self._partial_frame = b""
        self._expected_kind = SETTINGS  # the only frame type that may come next, or _ANY_KIND
        self._partial_block = _PartialHeaderBlock()

        self._highest_opened_id = _NO_STREAM
        self._highest_allowed_id = UINT31_MAX  # higher stream IDs are refused; `go_away` lowers this limit
        self._highest_reset_by_server = _NO_STREAM
        self._latest_reset_by_client = _NO_STREAM
        self._is_going_away = False  # either side has sent its final GOAWAY

        self._connection_window_used = 0  # bytes received since the connection's window was last reopened
        # For each stream that the client may still send on: bytes received since the stream's last WINDOW_UPDATE.
        self._receive_window_used: dict[int, int] = {}
        self._content_bytes_left: dict[int, int] = {}  # bytes still expected on streams with a content-length
        self._flood_limit = FloodLimit(now)

        settings = [
            _SETTING.pack(Setting.MAX_CONCURRENT_STREAMS, options.max_concurrent_streams),
            _SETTING.pack(Setting.INITIAL_WINDOW_SIZE, options.stream_window_bytes),
            _SETTING.pack(Setting.MAX_HEADER_LIST_SIZE, options.metadata_bytes_max),
        ]
        self.outbox.send_frame(SETTINGS, NO_FLAGS, CONNECTION_ID, b"".join(settings))
        if options.connection_window_bytes > INITIAL_WINDOW:
            self.outbox.send_frame(
                WINDOW_UPDATE, NO_FLAGS, CONNECTION_ID, uint32(options.connection_window_bytes - INITIAL_WINDOW)
            )

    def receive(self, data: bytes, receiver: Receiver) -> None:
        """Process received bytes. Raises Violation, after which it must not be called again."""
        if self.outbox.framed_bytes > UNREAD_BYTES_MAX:
            raise Violation("the client is not reading its responses", Reason.ENHANCE_YOUR_CALM)

        offset = 0
        if len(self._partial_frame) >= FRAME_PREFIX_BYTES:
            # Complete the partial frame separately, to avoid copying all of `data`.
            size_and_kind, _, _ = _unpack_frame_prefix(self._partial_frame, 0)
            frame_bytes = FRAME_PREFIX_BYTES + (size_and_kind >> 8)
            offset = frame_bytes - len(self._partial_frame)  # where that frame ends in `data`
            self._read_frames(self._partial_frame + data[:offset], 0, receiver)
        elif self._partial_frame:
            data = self._partial_frame + data
        if offset < len(data):
            self._read_frames(data, offset, receiver)

    def _read_frames(self, data: bytes, offset: int, receiver: Receiver) -> None:
        """Process the frames in data[offset:], and keep an incomplete last one."""
        end = len(data)
        while end - offset >= FRAME_PREFIX_BYTES:
            size_and_kind, flags, stream_id = _unpack_frame_prefix(data, offset)
            size = size_and_kind >> 8
            kind = size_and_kind & 0xFF
            if size > PAYLOAD_BYTES_MAX:
                raise Violation(f"a frame of {size} bytes", Reason.FRAME_SIZE_ERROR)

            start = offset + FRAME_PREFIX_BYTES
            if start + size > end:
                break
            offset = start + size
            if stream_id > UINT31_MAX:
                stream_id &= UINT31_MAX  # the reserved bit must be ignored
            if self._expected_kind != _ANY_KIND and kind != self._expected_kind:  # noqa: PLR1714  # faster
                raise Violation(f"a frame of type {kind} where one of type {self._expected_kind} must come")

            if kind == DATA:
                self._on_data(stream_id, flags, data[start:offset], receiver)
            elif kind == HEADERS and flags == END_HEADERS:  # the usual case: one frame, no padding or priority
                self._on_header_block(stream_id, flags, data[start:offset], receiver)
            elif kind in (HEADERS, CONTINUATION):
                self._on_header_fragment(kind, stream_id, flags, data[start:offset], receiver)
            else:
                self._on_control_frame(kind, stream_id, flags, data[start:offset], receiver)
        self._partial_frame = data[offset:] if offset < end else b""

    def take_output(self) -> bytes:
        """Return the next bytes to write to the socket, and list the streams that they finish in `closed_streams`.

        Call this repeatedly while `outbox.has_more` is true.
        """
        outbox = self.outbox
        data = outbox.take()
        if outbox.finished_streams:
            if self._receive_window_used:
                for stream_id in outbox.finished_streams:
                    if stream_id in self._receive_window_used:
                        # The response is complete, so tell the client to stop sending
                        self.reset(stream_id, Reason.NO_ERROR)
            self.closed_streams.extend(outbox.finished_streams)
            outbox.finished_streams = []
        return data

    @property
    def is_finished(self) -> bool:
        """Whether either side has sent GOAWAY and nothing is left to do."""
        return self._is_going_away and not self.outbox.send_windows and not self.outbox.has_more

    def reset(self, stream_id: int, reason: Reason) -> None:
        """Reset a stream and drop its queued data."""
        if stream_id in self._receive_window_used or stream_id in self.outbox.send_windows:
            self._close_stream(stream_id)
            self._send_reset(stream_id, reason)

    def discard(self) -> None:
        """Free the queued data after the socket has closed."""
        self.outbox.discard()
        self._schedule_flush = None

    def _reset_to_free_memory(self, stream_id: int) -> None:
        self.reset(stream_id, Reason.ENHANCE_YOUR_CALM)  # gRPC clients report it as RESOURCE_EXHAUSTED
        if self._schedule_flush is not None:
            self._schedule_flush()

    def ping(self, opaque: bytes) -> None:
        self.outbox.send_frame(PING, NO_FLAGS, CONNECTION_ID, opaque)

    def acknowledge_bandwidth_ping(self) -> None:
        if self.owes_bandwidth_ack:
            self.owes_bandwidth_ack = False
            self.outbox.send_frame(PING, ACK, CONNECTION_ID, BANDWIDTH_PING)

    def announce_shutdown(self) -> None:
        """Tell the client to open no more streams. Streams that are already in transit are still served."""
        self._send_goaway(Reason.NO_ERROR, text="")

    def go_away(self, reason: Reason = Reason.NO_ERROR, text: str = "") -> None:
        """Send the final GOAWAY, and refuse all streams that have not arrived yet."""
        self._is_going_away = True
        self._highest_allowed_id = min(self._highest_allowed_id, self._highest_opened_id)
        self._send_goaway(reason, text)

    def _send_goaway(self, reason: Reason, text: str) -> None:
        payload = uint32(self._highest_allowed_id) + uint32(int(reason)) + text.encode()
        self.outbox.send_frame(GOAWAY, NO_FLAGS, CONNECTION_ID, payload)

    # Streams

    def _on_header_fragment(self, kind: int, stream_id: int, flags: int, payload: bytes, receiver: Receiver) -> None:
        """Collect a part of a header block, and process the block when it is complete."""
        block = self._partial_block
        if kind == HEADERS:
            block.begin(stream_id, flags, payload)
        else:
            block.add_continuation(stream_id, payload)

        if flags & END_HEADERS:
            self._expected_kind = _ANY_KIND
            self._on_header_block(stream_id, block.flags, block.finish(), receiver)
        else:
            self._expected_kind = CONTINUATION

    def _on_header_block(self, stream_id: int, flags: int, block: bytes, receiver: Receiver) -> None:
        """Process a complete header block, which normally opens a stream."""
        if not stream_id & 1:  # a client's streams have odd IDs
            raise Violation(f"HEADERS on stream {stream_id}")

        call_headers = self._header_decoder.read(block)  # always decode, since the block may change the HPACK table
        fields = call_headers.fields
        outbox = self.outbox
        if fields.size > _USUAL_HEADER_BYTES:
            # Penalise the client if its headers are too large, or if a small block expands to large headers by
            # repeating an HPACK table entry.
            is_inflated = fields.size > _USUAL_HEADER_BYTES + _HEADER_INFLATION_MAX * len(block)
            if is_inflated or fields.size > self._header_bytes_max:
                self._flood_limit.charge(useless_frames=fields.size // _HEADER_BYTES_PER_USELESS_FRAME)
        if stream_id <= self._highest_opened_id:
            self._on_later_header_block(stream_id, flags, fields, receiver)
            return

        self._highest_opened_id = stream_id
        has_room = len(outbox.send_windows) < self._streams_max and stream_id <= self._highest_allowed_id
        if not fields.is_request or not has_room:
            self._flood_limit.charge(useless_frames=1)
            self._send_reset(stream_id, Reason.REFUSED_STREAM if fields.is_request else Reason.PROTOCOL_ERROR)
            return

        outbox.send_windows[stream_id] = outbox.initial_window
        self._receive_window_used[stream_id] = 0
        if fields.length != NO_CONTENT_LENGTH:
            self._content_bytes_left[stream_id] = fields.length
        receiver.on_request(stream_id, call_headers)
        if flags & END_STREAM:
            self._on_data(stream_id, END_STREAM, b"", receiver)

    def _on_later_header_block(self, stream_id: int, flags: int, fields: SharedFields, receiver: Receiver) -> None:
        """Process a header block on a stream that has already begun, where only trailers are valid."""
        if fields.is_trailer and flags & END_STREAM:
            self._on_data(stream_id, END_STREAM, b"", receiver)
        elif stream_id in self._receive_window_used:
            self._reset_for_mistake(stream_id, Reason.PROTOCOL_ERROR)
        elif fields.is_request and stream_id not in self.outbox.send_windows:
            raise Violation(f"a request on stream {stream_id}, although stream {self._highest_opened_id} has begun")
        else:
            self._reset_for_mistake(stream_id, Reason.STREAM_CLOSED)

    def _on_data(self, stream_id: int, flags: int, payload: bytes, receiver: Receiver) -> None:
        """Process a DATA frame: reopen the receive windows, and pass the payload to the receiver."""
        size = len(payload)
        is_last = flags & END_STREAM != 0
        self._connection_window_used += size
        if self._connection_window_used > self._connection_update_bytes:
            self.outbox.send_frame(WINDOW_UPDATE, NO_FLAGS, CONNECTION_ID, uint32(self._connection_window_used))
            self._connection_window_used = 0

        if flags & PADDED:
            payload = unpadded(payload)
        if stream_id not in self._receive_window_used:
            self._on_unexpected_data(stream_id)
        elif self._content_bytes_left and not self._count_against_length(stream_id, len(payload), is_last):
            self._reset_for_mistake(stream_id, Reason.PROTOCOL_ERROR)
        elif is_last:
            del self._receive_window_used[stream_id]
            receiver.on_data(stream_id, payload, is_last)
        else:
            received = self._receive_window_used[stream_id] + size
            if received > self._stream_update_bytes:
                self.outbox.send_frame(WINDOW_UPDATE, NO_FLAGS, stream_id, uint32(received))
                received = 0
            self._receive_window_used[stream_id] = received
            if payload:
                receiver.on_data(stream_id, payload, is_last)
            else:
                self._flood_limit.charge(useless_frames=1)

    def _on_unexpected_data(self, stream_id: int) -> None:
        """Handle data on a stream on which the client may no longer send.

        Such data is legal in one case: the server has reset the stream, and the client sent the data before the reset
        reached it. Legal data is ignored, and any other data gets a reset.

        The server does not remember how each stream was closed. It assumes that it may have reset any closed stream up
        to `_highest_reset_by_server`. The exception is `_latest_reset_by_client`: the client has reset that stream
        itself, and so knew that it was closed.
        """
        self._check_begun(stream_id)
        if stream_id in self.outbox.send_windows:  # the request was complete, and the response is still open
            self._reset_for_mistake(stream_id, Reason.STREAM_CLOSED)
            return

        may_have_crossed_reset = (
            stream_id <= self._highest_reset_by_server and stream_id != self._latest_reset_by_client
        )
        if may_have_crossed_reset:
            return
        self._latest_reset_by_client = _NO_STREAM  # so that further data on the same stream gets no second reset
        self._flood_limit.charge(useless_frames=1)
        self._send_reset(stream_id, Reason.STREAM_CLOSED)

    def _count_against_length(self, stream_id: int, size: int, is_last: bool) -> bool:
        """Count received bytes, and return whether they agree with the stream's content-length."""
        missing = self._content_bytes_left.pop(stream_id, None)
        if missing is None:
            return True
        if is_last:
            return size == missing
        self._content_bytes_left[stream_id] = missing - size
        return size <= missing

    def _check_begun(self, stream_id: int) -> None:
        """Raise Violation unless the client has opened this stream or a later one. Client streams have odd IDs."""
        if stream_id > self._highest_opened_id or not stream_id & 1:
            raise Violation(f"a frame on stream {stream_id}, which has not begun")

    def _reset_for_mistake(self, stream_id: int, reason: Reason) -> None:
        """Reset a stream because of the client's mistake, and charge that to the flood limit."""
        self._flood_limit.charge(useless_frames=1)
        self.reset(stream_id, reason)

    def _send_reset(self, stream_id: int, reason: Reason) -> None:
        self._highest_reset_by_server = max(self._highest_reset_by_server, stream_id)
        self.outbox.send_frame(RST_STREAM, NO_FLAGS, stream_id, uint32(int(reason)))

    def _close_stream(self, stream_id: int) -> None:
        self._receive_window_used.pop(stream_id, None)
        self._content_bytes_left.pop(stream_id, None)
        if self.outbox.drop(stream_id):
            self.closed_streams.append(stream_id)

    # Other frames

    def _on_control_frame(self, kind: int, stream_id: int, flags: int, payload: bytes, receiver: Receiver) -> None:
        is_misplaced = stream_id != CONNECTION_ID and kind in (SETTINGS, PING, GOAWAY)
        if is_misplaced or kind == PUSH_PROMISE:
            raise Violation(f"a frame of type {kind} on stream {stream_id}")
        size = len(payload)
        has_wrong_size = kind in _FIXED_PAYLOAD_BYTES and size != _FIXED_PAYLOAD_BYTES[kind]
        is_short_goaway = kind == GOAWAY and size < _GOAWAY_BYTES_MIN
        if has_wrong_size or is_short_goaway:
            raise Violation(f"a frame of type {kind} with {size} bytes", Reason.FRAME_SIZE_ERROR)

        if kind == WINDOW_UPDATE:
            self._on_window_update(stream_id, int.from_bytes(payload, "big") & UINT31_MAX)
            return
        if kind == PING and not flags & ACK:
            if payload == BANDWIDTH_PING and not self.owes_bandwidth_ack:
                self.owes_bandwidth_ack = True  # acknowledged later, because a prompt reply provokes the next ping
            else:
                self.outbox.send_frame(PING, ACK, CONNECTION_ID, payload)
            receiver.on_ping()
            return

        # The remaining frames are rare in normal use. A frame of an unknown type is charged and then ignored.
        self._flood_limit.charge(useless_frames=1)
        if kind == PING:
            receiver.on_pong(payload)
        elif kind == RST_STREAM:
            self._check_begun(stream_id)
            self._close_stream(stream_id)
            self._latest_reset_by_client = stream_id
        elif kind == PRIORITY:
            _check_priority(stream_id, payload)
        elif kind == SETTINGS:
            self._on_settings(flags, payload)
        elif kind == GOAWAY:
            self._is_going_away = True

    def _on_window_update(self, stream_id: int, size: int) -> None:
        is_for_stream = stream_id != CONNECTION_ID
        if is_for_stream:
            self._check_begun(stream_id)
        if not size:
            raise Violation("WINDOW_UPDATE of 0")
        if is_for_stream and self.outbox.send_windows.get(stream_id, 0) + size > UINT31_MAX:
            self._reset_for_mistake(stream_id, Reason.FLOW_CONTROL_ERROR)
        else:
            self.outbox.adjust_window(stream_id, size)

    def _on_settings(self, flags: int, payload: bytes) -> None:
        is_ack_with_payload = flags & ACK != 0 and len(payload) > 0
        if is_ack_with_payload or len(payload) % _SETTING.size:
            raise Violation(f"SETTINGS of {len(payload)} bytes", Reason.FRAME_SIZE_ERROR)
        if len(payload) > SETTINGS_MAX * _SETTING.size:
            raise Violation(f"more than {SETTINGS_MAX} settings", Reason.ENHANCE_YOUR_CALM)
        if flags & ACK:
            return

        for key, value in _SETTING.iter_unpack(payload):
            if key == Setting.HEADER_TABLE_SIZE:
                self.outbox.must_confirm_table_size = True
            elif key == Setting.INITIAL_WINDOW_SIZE:
                if value > UINT31_MAX:
                    raise Violation("a window is too large", Reason.FLOW_CONTROL_ERROR)
                self._flood_limit.charge(useless_frames=len(self.outbox.send_windows) // _WINDOWS_PER_USELESS_FRAME)
                self.outbox.set_initial_window(value)
            elif not _is_valid_setting(key, value):
                raise Violation(f"setting {key} cannot be {value}")
        self._expected_kind = _ANY_KIND  # a connection must begin with SETTINGS, and now it has
        self.outbox.send_frame(SETTINGS, ACK, CONNECTION_ID, b"")
