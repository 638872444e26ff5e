"""Parse and validate the frames that a client sends after the preface (RFC 9113 sections 5 and 6).

A stream is closed when the server has finished it or either side has reset it. Later data on it is ignored if the
server may have reset it, since the client may not know yet. Priorities are validated but have no effect, and server
push is not supported.

Receive windows are reopened as soon as data is read, so the receiver must bound what it buffers.

Frames that cost the server work and carry no request, such as resets, count as "waste". Waste has a rate limit, which
protects against floods such as Rapid Reset (CVE-2023-44487).
"""

from collections.abc import Callable
from struct import Struct
from typing import Final, Protocol, final

from kvstore.rpc.http2.frames import (
    ACK,
    CONNECTION_ID,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FIRST_WINDOW,
    GOAWAY,
    HAS_PRIORITY,
    HEAD,
    HEAD_BYTES,
    HEADERS,
    NO_FLAGS,
    NUMBER_MAX,
    PADDED,
    PAYLOAD_BYTES_MAX,
    PING,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    Reason,
    Setting,
    Violation,
    number,
    unpadded,
)
from kvstore.rpc.http2.headers import ANY_LENGTH, Fields, Head, Heads
from kvstore.rpc.http2.outbox import Outbox
from kvstore.rpc.options import ServerOptions

# Burst size and per-second rate of the limit on useless frames, such as resets. Both are generous, because a client
# sends a reset for every missed deadline.
WASTE_MAX: Final = 20_000.0
WASTE_PER_SECOND: Final = 2_000.0
CONTINUATIONS_MAX: Final = 64
SETTINGS_MAX: Final = 32  # maximum number of settings per frame
UNREAD_BYTES_MAX: Final = 16 * 1024 * 1024  # maximum bytes of built frames waiting to be written to the socket

PROBE: Final = bytes([2, 4, 16, 16, 9, 14, 7, 7])  # payload of grpc-go's bandwidth estimation pings

_ANY_KIND: Final = -1
_USUAL_HEADER_BYTES: Final = 8 * 1024  # headers up to this size are never charged against WASTE_MAX
_FIXED_PAYLOAD_BYTES: Final = {PRIORITY: 5, RST_STREAM: 4, PING: 8, WINDOW_UPDATE: 4}  # by frame type
_HEADER_BYTES_PER_WASTE: Final = 128  # this many bytes of oversized headers count as one useless frame
_WINDOWS_PER_WASTE: Final = 64  # adjusting the windows of this many streams counts as one useless frame
_GOAWAY_BYTES_MIN: Final = 8
_SETTING: Final = Struct(">HI")  # identifier, value
# Takes data and an offset. Returns (payload size << 8 | frame type, flags, stream ID).
_unpack_frame_head: Final[Callable[[bytes, int], tuple[int, int, int]]] = HEAD.unpack_from


class Receiver(Protocol):
    """Receives the events of a connection. Its methods may send, and may raise Violation."""

    def on_request(self, stream_id: int, head: Head) -> None: ...
    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None: ...
    def on_ping(self) -> None: ...
    def on_pong(self, opaque: bytes) -> None: ...


def _check_priority(stream_id: int, payload: bytes) -> None:
    depends_on = int.from_bytes(payload[:4], "big") & NUMBER_MAX  # the top bit is the "exclusive" flag
    if stream_id in (CONNECTION_ID, depends_on):
        raise Violation(f"an invalid priority for stream {stream_id}")


def _is_valid_setting(key: int, value: int) -> bool:
    if key == Setting.ENABLE_PUSH:
        return value <= 1
    if key == Setting.MAX_FRAME_SIZE:
        return PAYLOAD_BYTES_MAX <= value < 2**24
    return True


@final
class Connection:
    def __init__(
        self, options: ServerOptions, now: Callable[[], float], touch: Callable[[], None] | None = None
    ) -> None:
        """`touch` schedules a socket write. It is needed because the memory budget can reset a stream at any time."""
        self.outbox = Outbox(options.responses, self._abort)
        self._touch = touch
        self.owes_probe = False  # a PROBE ping is unacknowledged; the session must call `answer_probe` soon
        self.closed: list[int] = []  # closed streams, each listed once; the session empties the list
        self._now = now
        self._streams_max = options.max_concurrent_streams
        self._header_bytes_max = options.metadata_bytes_max
        # A receive window is reopened with WINDOW_UPDATE when half of it is used.
        self._stream_update_bytes = options.stream_window_bytes // 2
        self._connection_update_bytes = options.connection_window_bytes // 2
        self._heads = Heads()
        self._partial_frame = b""
        self._expected_kind = SETTINGS  # the only frame type that may come next, or _ANY_KIND
        self._fragments: list[bytes] = []  # the fragments of an incomplete header block
        self._block_stream_id = 0  # the stream of the incomplete header block
        self._block_flags = 0  # the flags of its HEADERS frame
        self._last_id = 0  # the highest stream ID that the client has opened
        self._last_served_id = NUMBER_MAX  # higher stream IDs are refused; `go_away` lowers this limit
        self._last_reset_id = 0  # the highest stream ID that we have reset
        self._last_cancelled_id = 0  # the stream that the client reset most recently
        self._is_ending = False  # either side has sent its final GOAWAY
        self._received_bytes = 0  # bytes received since the connection's window was last reopened
        # For each stream that the client may still send on: bytes received since the stream's last WINDOW_UPDATE.
        self._receiving: dict[int, int] = {}
        self._missing_bytes: dict[int, int] = {}  # bytes still expected on streams with a content-length
        self._waste = 0.0  # a leaky bucket of useless frames, as of `_wasted_at`
        self._wasted_at = now()

        settings = [
            _SETTING.pack(Setting.MAX_CONCURRENT_STREAMS, options.max_concurrent_streams),
            _SETTING.pack(Setting.INITIAL_WINDOW_SIZE, options.stream_window_bytes),
            _SETTING.pack(Setting.MAX_HEADER_LIST_SIZE, options.metadata_bytes_max),
        ]
        self.outbox.send(SETTINGS, NO_FLAGS, CONNECTION_ID, b"".join(settings))
        if options.connection_window_bytes > FIRST_WINDOW:
            self.outbox.send(
                WINDOW_UPDATE, NO_FLAGS, CONNECTION_ID, number(options.connection_window_bytes - FIRST_WINDOW)
            )

    def receive(self, data: bytes, receiver: Receiver) -> None:
        """Process received bytes. Raises Violation, after which it must not be called again."""
        if self.outbox.framed_bytes > UNREAD_BYTES_MAX:
            raise Violation("the client is not reading its responses", Reason.ENHANCE_YOUR_CALM)

        offset = 0
        if len(self._partial_frame) >= HEAD_BYTES:
            # Complete the partial frame separately, to avoid copying all of `data`.
            size_and_kind, _, _ = _unpack_frame_head(self._partial_frame, 0)
            frame_bytes = HEAD_BYTES + (size_and_kind >> 8)
            offset = frame_bytes - len(self._partial_frame)  # where that frame ends in `data`
            self._read_frames(self._partial_frame + data[:offset], 0, receiver)
        elif self._partial_frame:
            data = self._partial_frame + data
        if offset < len(data):
            self._read_frames(data, offset, receiver)

    def _read_frames(self, data: bytes, offset: int, receiver: Receiver) -> None:
        """Process the frames in data[offset:], and keep an incomplete last one."""
        end = len(data)
        while end - offset >= HEAD_BYTES:
            size_and_kind, flags, stream_id = _unpack_frame_head(data, offset)
            size = size_and_kind >> 8
            kind = size_and_kind & 0xFF
            if size > PAYLOAD_BYTES_MAX:
                raise Violation(f"a frame of {size} bytes", Reason.FRAME_SIZE_ERROR)

            start = offset + HEAD_BYTES
            if start + size > end:
                break
            offset = start + size
            if stream_id > NUMBER_MAX:
                stream_id &= NUMBER_MAX  # the reserved bit must be ignored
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

    def take(self) -> bytes:
        """Return the next bytes to write to the socket, and list the streams that they finish in `closed`.

        Call this repeatedly while `outbox.has_more` is true.
        """
        outbox = self.outbox
        data = outbox.take()
        if outbox.ended:
            if self._receiving:
                for stream_id in outbox.ended:
                    if stream_id in self._receiving:
                        # The response is complete, so tell the client to stop sending
                        self.reset(stream_id, Reason.NO_ERROR)
            self.closed.extend(outbox.ended)
            outbox.ended = []
        return data

    @property
    def is_over(self) -> bool:
        """Whether either side has sent GOAWAY and nothing is left to do."""
        return self._is_ending and not self.outbox.windows and not self.outbox.has_more

    def reset(self, stream_id: int, reason: Reason) -> None:
        """Reset a stream and drop its queued data."""
        if stream_id in self._receiving or stream_id in self.outbox.windows:
            self._close(stream_id)
            self._send_reset(stream_id, reason)

    def discard(self) -> None:
        """Free the queued data after the socket has closed."""
        self.outbox.discard()
        self._touch = None

    def _abort(self, stream_id: int) -> None:
        self.reset(stream_id, Reason.ENHANCE_YOUR_CALM)  # gRPC clients report it as RESOURCE_EXHAUSTED
        if self._touch is not None:
            self._touch()

    def ping(self, opaque: bytes) -> None:
        self.outbox.send(PING, NO_FLAGS, CONNECTION_ID, opaque)

    def answer_probe(self) -> None:
        if self.owes_probe:
            self.owes_probe = False
            self.outbox.send(PING, ACK, CONNECTION_ID, PROBE)

    def give_notice(self) -> None:
        """Tell the client to open no more streams. Streams that are already in transit are still served."""
        self.outbox.send(GOAWAY, NO_FLAGS, CONNECTION_ID, number(self._last_served_id) + number(int(Reason.NO_ERROR)))

    def go_away(self, reason: Reason = Reason.NO_ERROR, text: str = "") -> None:
        """Send GOAWAY and refuse all streams that have not arrived yet."""
        self._is_ending = True
        self._last_served_id = min(self._last_served_id, self._last_id)
        self.outbox.send(
            GOAWAY, NO_FLAGS, CONNECTION_ID, number(self._last_served_id) + number(int(reason)) + text.encode()
        )

    # Streams

    def _on_header_fragment(self, kind: int, stream_id: int, flags: int, payload: bytes, receiver: Receiver) -> None:
        """Collect a part of a header block, and process the block when it is complete."""
        if kind == HEADERS:
            if flags & PADDED:
                payload = unpadded(payload)
            if flags & HAS_PRIORITY:
                if len(payload) < _FIXED_PAYLOAD_BYTES[PRIORITY]:
                    raise Violation("a priority is cut off", Reason.FRAME_SIZE_ERROR)
                _check_priority(stream_id, payload)
                payload = payload[_FIXED_PAYLOAD_BYTES[PRIORITY] :]
            self._block_stream_id = stream_id
            self._block_flags = flags
        elif not self._fragments or stream_id != self._block_stream_id:
            raise Violation("CONTINUATION without its HEADERS")
        elif len(self._fragments) > CONTINUATIONS_MAX:
            raise Violation(f"more than {CONTINUATIONS_MAX} CONTINUATION frames", Reason.ENHANCE_YOUR_CALM)

        self._fragments.append(payload)
        self._expected_kind = CONTINUATION
        if flags & END_HEADERS:
            block = b"".join(self._fragments)
            self._fragments = []
            self._expected_kind = _ANY_KIND
            self._on_header_block(stream_id, self._block_flags, block, receiver)

    def _on_header_block(self, stream_id: int, flags: int, block: bytes, receiver: Receiver) -> None:
        """Process a complete header block, which normally opens a stream."""
        if not stream_id & 1:  # a client's streams have odd IDs
            raise Violation(f"HEADERS on stream {stream_id}")

        head = self._heads.read(block)  # always decode, since the block may change the HPACK table
        fields = head.fields
        outbox = self.outbox
        if fields.size > _USUAL_HEADER_BYTES:
            # Penalise the client if its headers are too large, or if a small block expands to large headers by
            # repeating an HPACK table entry.
            is_inflated = fields.size > _USUAL_HEADER_BYTES + 4 * len(block)
            if is_inflated or fields.size > self._header_bytes_max:
                self._count_waste(fields.size // _HEADER_BYTES_PER_WASTE)
        if stream_id <= self._last_id:
            self._on_later_header_block(stream_id, flags, fields, receiver)
            return

        self._last_id = stream_id
        # `outbox.windows` has an entry for each stream on which the server may still send.
        has_room = len(outbox.windows) < self._streams_max and stream_id <= self._last_served_id
        if not fields.is_request or not has_room:
            self._count_waste(1)
            self._send_reset(stream_id, Reason.REFUSED_STREAM if fields.is_request else Reason.PROTOCOL_ERROR)
            return

        outbox.windows[stream_id] = outbox.first_window
        self._receiving[stream_id] = 0
        if fields.length != ANY_LENGTH:
            self._missing_bytes[stream_id] = fields.length
        receiver.on_request(stream_id, head)
        if flags & END_STREAM:
            self._on_data(stream_id, END_STREAM, b"", receiver)

    def _on_later_header_block(self, stream_id: int, flags: int, fields: Fields, receiver: Receiver) -> None:
        """Process a header block on a stream that has already begun, where only trailers are valid."""
        if fields.is_trailer and flags & END_STREAM:
            self._on_data(stream_id, END_STREAM, b"", receiver)
        elif stream_id in self._receiving:
            self._refuse(stream_id, Reason.PROTOCOL_ERROR)
        elif fields.is_request and stream_id not in self.outbox.windows:
            raise Violation(f"a request on stream {stream_id}, although stream {self._last_id} has begun")
        else:
            self._refuse(stream_id, Reason.STREAM_CLOSED)

    def _on_data(self, stream_id: int, flags: int, payload: bytes, receiver: Receiver) -> None:
        """Process a DATA frame: reopen the receive windows, and pass the payload to the receiver."""
        size = len(payload)
        is_last = flags & END_STREAM != 0
        self._received_bytes += size
        if self._received_bytes > self._connection_update_bytes:
            self.outbox.send(WINDOW_UPDATE, NO_FLAGS, CONNECTION_ID, number(self._received_bytes))
            self._received_bytes = 0

        if flags & PADDED:
            payload = unpadded(payload)
        if stream_id not in self._receiving:
            self._on_unexpected_data(stream_id)
        elif self._missing_bytes and not self._count_against_length(stream_id, len(payload), is_last):
            self._refuse(stream_id, Reason.PROTOCOL_ERROR)
        elif is_last:
            del self._receiving[stream_id]
            receiver.on_data(stream_id, payload, True)
        else:
            received = self._receiving[stream_id] + size
            if received > self._stream_update_bytes:
                self.outbox.send(WINDOW_UPDATE, NO_FLAGS, stream_id, number(received))
                received = 0
            self._receiving[stream_id] = received
            if payload:
                receiver.on_data(stream_id, payload, False)
            else:
                self._count_waste(1)

    def _on_unexpected_data(self, stream_id: int) -> None:
        """Reset a stream on which the client may no longer send.

        The data is tolerated if we may have reset the stream, because the client may not have seen the reset yet.
        """
        self._check_begun(stream_id)
        if stream_id in self.outbox.windows:
            self._refuse(stream_id, Reason.STREAM_CLOSED)
        elif stream_id > self._last_reset_id or stream_id == self._last_cancelled_id:
            self._last_cancelled_id = 0
            self._count_waste(1)
            self._send_reset(stream_id, Reason.STREAM_CLOSED)

    def _count_against_length(self, stream_id: int, size: int, is_last: bool) -> bool:
        """Count received bytes, and return whether they agree with the stream's content-length."""
        missing = self._missing_bytes.pop(stream_id, None)
        if missing is None:
            return True
        if is_last:
            return size == missing
        self._missing_bytes[stream_id] = missing - size
        return size <= missing

    def _check_begun(self, stream_id: int) -> None:
        """Raise Violation unless the ID is odd, as a client's are, and the client has reached it."""
        if stream_id > self._last_id or not stream_id & 1:
            raise Violation(f"a frame on stream {stream_id}, which has not begun")

    def _refuse(self, stream_id: int, reason: Reason) -> None:
        """Reset a stream because of the client's mistake, which counts as waste."""
        self._count_waste(1)
        self.reset(stream_id, reason)

    def _send_reset(self, stream_id: int, reason: Reason) -> None:
        self._last_reset_id = max(self._last_reset_id, stream_id)
        self.outbox.send(RST_STREAM, NO_FLAGS, stream_id, number(int(reason)))

    def _close(self, stream_id: int) -> None:
        self._receiving.pop(stream_id, None)
        self._missing_bytes.pop(stream_id, None)
        if self.outbox.drop(stream_id):
            self.closed.append(stream_id)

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
            self._on_window_update(stream_id, int.from_bytes(payload, "big") & NUMBER_MAX)
            return
        if kind == PING and not flags & ACK:
            if payload == PROBE and not self.owes_probe:
                self.owes_probe = True
            else:
                self.outbox.send(PING, ACK, CONNECTION_ID, payload)
            receiver.on_ping()
            return

        self._count_waste(1)
        if kind == PING:
            receiver.on_pong(payload)
        elif kind == RST_STREAM:
            self._check_begun(stream_id)
            self._close(stream_id)
            self._last_cancelled_id = stream_id
        elif kind == PRIORITY:
            _check_priority(stream_id, payload)
        elif kind == SETTINGS:
            self._on_settings(flags, payload)
        elif kind == GOAWAY:
            self._is_ending = True

    def _on_window_update(self, stream_id: int, size: int) -> None:
        is_for_stream = stream_id != CONNECTION_ID
        if is_for_stream:
            self._check_begun(stream_id)
        if not size:
            raise Violation("WINDOW_UPDATE of 0")
        if is_for_stream and self.outbox.windows.get(stream_id, 0) + size > NUMBER_MAX:
            self._refuse(stream_id, Reason.FLOW_CONTROL_ERROR)
        else:
            self.outbox.widen(stream_id, size)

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
                self.outbox.owes_table_size = True
            elif key == Setting.INITIAL_WINDOW_SIZE:
                if value > NUMBER_MAX:
                    raise Violation("a window is too large", Reason.FLOW_CONTROL_ERROR)
                self._count_waste(len(self.outbox.windows) // _WINDOWS_PER_WASTE)
                self.outbox.set_first_window(value)
            elif not _is_valid_setting(key, value):
                raise Violation(f"setting {key} cannot be {value}")
        self._expected_kind = _ANY_KIND
        self.outbox.send(SETTINGS, ACK, CONNECTION_ID, b"")

    def _count_waste(self, frames: int) -> None:
        """Count useless frames against the client's rate limit. Raises Violation if that limit is exceeded."""
        now = self._now()
        forgiven = (now - self._wasted_at) * WASTE_PER_SECOND
        self._waste = max(0.0, self._waste - forgiven) + frames
        self._wasted_at = now
        if self._waste > WASTE_MAX:
            raise Violation("too many resets or useless frames", Reason.ENHANCE_YOUR_CALM)
