"""Parse and validate the frames that a client sends after the preface (RFC 9113 sections 5 and 6).

Headers and data go to `Streams`, and control frames are handled here. Priorities are validated but have no effect, and
server push is not supported.

A client's mistake either resets one stream, or raises Violation, which closes the connection.

A frame is called useless if it costs the server work but carries no request. The flood limit counts such frames, and
raises Violation if a client sends too many. Unusually expensive frames are charged as several useless frames.
"""

from collections.abc import Callable
from typing import Final, final

from kvstore.rpc.http2.flood_limit import FloodLimit
from kvstore.rpc.http2.frames import (
    ACK,
    CONNECTION_ID,
    CONTINUATION,
    DATA,
    END_HEADERS,
    FRAME_PREFIX,
    FRAME_PREFIX_BYTES,
    GOAWAY,
    HEADERS,
    INITIAL_WINDOW,
    NO_FLAGS,
    PAYLOAD_BYTES_MAX,
    PING,
    PRIORITY,
    RST_STREAM,
    SETTINGS,
    UINT31_MAX,
    WINDOW_UPDATE,
    Reason,
    Setting,
    Violation,
    uint32,
)
from kvstore.rpc.http2.outbox import FrameOutbox
from kvstore.rpc.http2.payloads import (
    PartialHeaderBlock,
    check_control_frame,
    check_priority,
    encode_settings,
    is_valid_setting,
    parse_settings,
)
from kvstore.rpc.http2.streams import Receiver, Streams
from kvstore.rpc.options import ServerOptions

UNREAD_BYTES_MAX: Final = 16 * 1024 * 1024  # maximum bytes of built frames waiting to be written to the socket
FRAME_WEIGHT: Final = 512  # the work of reading a frame is counted as this plus the bytes of its payload

BANDWIDTH_PING: Final = bytes([2, 4, 16, 16, 9, 14, 7, 7])  # payload of grpc-go's bandwidth estimation pings

_ANY_KIND: Final = -1
# A setting that resizes the windows of all open streams is charged as one useless frame for every this many streams.
_WINDOWS_PER_USELESS_FRAME: Final = 64
# Takes data and an offset. Returns (payload size << 8 | frame type, flags, stream ID).
_unpack_frame_prefix: Final[Callable[[bytes, int], tuple[int, int, int]]] = FRAME_PREFIX.unpack_from


@final
class Connection:
    """The HTTP/2 state of one connection, without I/O. Bytes enter by `receive` and leave by `take_output`."""

    def __init__(
        self, options: ServerOptions, now: Callable[[], float], schedule_flush: Callable[[], None] | None = None
    ) -> None:
        """`schedule_flush` is called when the memory budget has reset a stream, which it can do at any time."""
        self.outbox = FrameOutbox(options.responses, self._reset_to_free_memory)
        self._flood_limit = FloodLimit(now)
        self.streams = Streams(options, self.outbox, self._flood_limit)
        self._schedule_flush = schedule_flush
        self.owes_bandwidth_ack = False  # the session must call `acknowledge_bandwidth_ping` soon

        self._partial_frame = b""  # the start of a frame whose rest has not arrived
        self._expected_kind = SETTINGS  # the only frame type that may come next, or _ANY_KIND
        self._partial_block = PartialHeaderBlock()

        self._is_going_away = False  # either side has sent its final GOAWAY

        self.outbox.send_frame(SETTINGS, NO_FLAGS, CONNECTION_ID, encode_settings(options))
        if options.connection_window_bytes > INITIAL_WINDOW:
            self.outbox.send_frame(
                WINDOW_UPDATE, NO_FLAGS, CONNECTION_ID, uint32(options.connection_window_bytes - INITIAL_WINDOW)
            )

    def receive(self, data: bytes, receiver: Receiver, weight_max: int = UINT31_MAX) -> bytes:
        """Process frames until they reach this weight, and return the rest, with which the next data must begin.

        Raises Violation, after which it must not be called again.
        """
        if self.outbox.framed_bytes > UNREAD_BYTES_MAX:
            raise Violation("the client is not reading its responses", Reason.ENHANCE_YOUR_CALM)

        partial_frame = self._partial_frame
        self._partial_frame = b""
        if len(partial_frame) < FRAME_PREFIX_BYTES:  # there is no partial frame, or its size is still unknown
            if partial_frame:
                data = partial_frame + data
            return self._read_frames(data, 0, receiver, weight_max)

        # Complete the partial frame separately, to avoid copying all of `data`.
        size_and_kind, _, _ = _unpack_frame_prefix(partial_frame, 0)
        frame_bytes = FRAME_PREFIX_BYTES + (size_and_kind >> 8)
        missing_bytes = frame_bytes - len(partial_frame)
        self._read_frames(partial_frame + data[:missing_bytes], 0, receiver, frame_bytes)
        return self._read_frames(data, missing_bytes, receiver, weight_max)

    def _read_frames(self, data: bytes, offset: int, receiver: Receiver, weight_left: int) -> bytes:
        """Process data[offset:], and keep an incomplete last frame. Return the data for which no weight was left."""
        end = len(data)
        while end - offset >= FRAME_PREFIX_BYTES:
            if weight_left <= 0:
                return data[offset:]
            size_and_kind, flags, stream_id = _unpack_frame_prefix(data, offset)
            size = size_and_kind >> 8
            kind = size_and_kind & 0xFF
            if size > PAYLOAD_BYTES_MAX:
                raise Violation(f"a frame of {size} bytes", Reason.FRAME_SIZE_ERROR)

            payload_start = offset + FRAME_PREFIX_BYTES
            payload_end = payload_start + size
            if payload_end > end:
                break
            payload = data[payload_start:payload_end]
            offset = payload_end
            weight_left -= FRAME_WEIGHT + size

            if stream_id > UINT31_MAX:
                stream_id &= UINT31_MAX  # the reserved bit must be ignored
            if self._expected_kind != _ANY_KIND and kind != self._expected_kind:  # noqa: PLR1714  # faster
                raise Violation(f"a frame of type {kind} where one of type {self._expected_kind} must come")

            if kind == DATA:
                self.streams.on_data(stream_id, flags, payload, receiver)
            elif kind == HEADERS and flags == END_HEADERS:  # the usual case: one frame, no padding or priority
                self.streams.on_header_block(stream_id, flags, payload, receiver)
            elif kind in (HEADERS, CONTINUATION):
                self._on_header_fragment(kind, stream_id, flags, payload, receiver)
            else:
                self._on_control_frame(kind, stream_id, flags, payload, receiver)
        if offset < end:
            self._partial_frame = data[offset:]
        return b""

    def take_output(self) -> bytes:
        """Return the next bytes to write to the socket, and list the streams that they finish in `streams.closed`.

        Call this repeatedly while `outbox.has_more` is true.
        """
        outbox = self.outbox
        data = outbox.take()
        if not outbox.finished_streams:
            return data

        open_requests = self.streams.receive_window_used  # its keys are the streams on which the client may send
        if open_requests:
            for stream_id in outbox.finished_streams:
                if stream_id in open_requests:  # the response is complete, so tell the client to stop sending
                    self.streams.reset(stream_id, Reason.NO_ERROR)
        self.streams.closed.extend(outbox.finished_streams)
        outbox.finished_streams = []
        return data

    @property
    def is_finished(self) -> bool:
        """Whether either side has sent GOAWAY and nothing is left to do."""
        if not self._is_going_away:
            return False
        has_open_streams = bool(self.outbox.send_windows)
        return not has_open_streams and not self.outbox.has_more

    def discard(self) -> None:
        """Free the queued data after the socket has closed."""
        self.outbox.close()
        self._schedule_flush = None

    def _reset_to_free_memory(self, stream_id: int) -> None:
        self.streams.reset(stream_id, Reason.ENHANCE_YOUR_CALM)  # gRPC clients report it as RESOURCE_EXHAUSTED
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
        self.streams.refuse_new()
        self._send_goaway(reason, text)

    def _send_goaway(self, reason: Reason, text: str) -> None:
        payload = uint32(self.streams.highest_allowed_id) + uint32(int(reason)) + text.encode()
        self.outbox.send_frame(GOAWAY, NO_FLAGS, CONNECTION_ID, payload)

    # Frames from the client

    def _on_header_fragment(self, kind: int, stream_id: int, flags: int, payload: bytes, receiver: Receiver) -> None:
        """Collect a part of a header block, and process the block when it is complete."""
        block = self._partial_block
        if kind == HEADERS:
            block.begin(stream_id, flags, payload)
        else:
            block.add_continuation(stream_id, payload)

        if flags & END_HEADERS:
            self._expected_kind = _ANY_KIND
            self.streams.on_header_block(stream_id, block.flags, block.finish(), receiver)
        else:
            self._expected_kind = CONTINUATION

    def _on_control_frame(self, kind: int, stream_id: int, flags: int, payload: bytes, receiver: Receiver) -> None:
        """Process a frame without headers or data. Window updates and the client's pings are normal, so not charged."""
        check_control_frame(kind, stream_id, payload)
        if kind == WINDOW_UPDATE:
            self._on_window_update(stream_id, int.from_bytes(payload, "big") & UINT31_MAX)
        elif kind == PING and not flags & ACK:
            if payload == BANDWIDTH_PING and not self.owes_bandwidth_ack:
                self.owes_bandwidth_ack = True  # acknowledged later, because a prompt reply provokes the next ping
            else:
                self.outbox.send_frame(PING, ACK, CONNECTION_ID, payload)
            receiver.on_ping()  # the receiver limits the rate of pings
        else:
            self._on_rare_frame(kind, stream_id, flags, payload, receiver)

    def _on_rare_frame(self, kind: int, stream_id: int, flags: int, payload: bytes, receiver: Receiver) -> None:
        """Charge a frame to the flood limit, and process it. A frame of an unknown type is ignored."""
        self._flood_limit.charge(useless_frames=1)
        if kind == PING and flags & ACK:
            receiver.on_pong(payload)
        elif kind == RST_STREAM:
            self.streams.on_reset_by_client(stream_id)
        elif kind == PRIORITY:
            check_priority(stream_id, payload)
        elif kind == SETTINGS:
            self._on_settings(flags, payload)
        elif kind == GOAWAY:
            self._is_going_away = True

    def _on_window_update(self, stream_id: int, size: int) -> None:
        is_for_stream = stream_id != CONNECTION_ID
        if is_for_stream:
            self.streams.check_begun(stream_id)
        if not size:
            raise Violation("WINDOW_UPDATE of 0")
        if is_for_stream and self.outbox.send_windows.get(stream_id, 0) + size > UINT31_MAX:
            self.streams.reset_for_mistake(stream_id, Reason.FLOW_CONTROL_ERROR)
        else:
            self.outbox.adjust_window(stream_id, size)

    def _on_settings(self, flags: int, payload: bytes) -> None:
        settings = parse_settings(flags, payload)
        if flags & ACK:
            return

        for key, value in settings:
            if key == Setting.HEADER_TABLE_SIZE:
                self.outbox.must_confirm_table_size = True
            elif key == Setting.INITIAL_WINDOW_SIZE:
                if value > UINT31_MAX:
                    raise Violation("a window is too large", Reason.FLOW_CONTROL_ERROR)
                self._flood_limit.charge(useless_frames=len(self.outbox.send_windows) // _WINDOWS_PER_USELESS_FRAME)
                self.outbox.set_initial_window(value)
            elif not is_valid_setting(key, value):
                raise Violation(f"setting {key} cannot be {value}")
        self._expected_kind = _ANY_KIND  # a connection must begin with SETTINGS, and now it has
        self.outbox.send_frame(SETTINGS, ACK, CONNECTION_ID, b"")
