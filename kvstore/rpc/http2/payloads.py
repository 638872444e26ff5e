"""The payload formats of control frames and header fragments (RFC 9113 section 6).

These checks need no knowledge of the connection's streams. A malformed frame raises Violation.
"""

from struct import Struct
from typing import Final, final

from kvstore.rpc.http2.frames import (
    ACK,
    CONNECTION_ID,
    GOAWAY,
    HAS_PRIORITY,
    NO_FLAGS,
    NO_STREAM,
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
    unpadded,
)
from kvstore.rpc.options import ServerOptions

CONTINUATIONS_MAX: Final = 64
SETTINGS_MAX: Final = 32  # maximum number of settings per frame
_FIXED_PAYLOAD_BYTES: Final = {PRIORITY: 5, RST_STREAM: 4, PING: 8, WINDOW_UPDATE: 4}  # by frame type
_GOAWAY_BYTES_MIN: Final = 8
_SETTING: Final = Struct(">HI")  # identifier, value


def check_control_frame(kind: int, stream_id: int, payload: bytes) -> None:
    """Check the stream ID and the size of a frame that carries neither headers nor data."""
    is_misplaced = stream_id != CONNECTION_ID and kind in (SETTINGS, PING, GOAWAY)
    if is_misplaced or kind == PUSH_PROMISE:
        raise Violation(f"a frame of type {kind} on stream {stream_id}")
    size = len(payload)
    has_wrong_size = kind in _FIXED_PAYLOAD_BYTES and size != _FIXED_PAYLOAD_BYTES[kind]
    is_short_goaway = kind == GOAWAY and size < _GOAWAY_BYTES_MIN
    if has_wrong_size or is_short_goaway:
        raise Violation(f"a frame of type {kind} with {size} bytes", Reason.FRAME_SIZE_ERROR)


def check_priority(stream_id: int, payload: bytes) -> None:
    depends_on = int.from_bytes(payload[:4], "big") & UINT31_MAX  # the top bit is the "exclusive" flag
    if stream_id in (CONNECTION_ID, depends_on):
        raise Violation(f"an invalid priority for stream {stream_id}")


def encode_settings(options: ServerOptions) -> bytes:
    settings = [
        _SETTING.pack(Setting.MAX_CONCURRENT_STREAMS, options.max_concurrent_streams),
        _SETTING.pack(Setting.INITIAL_WINDOW_SIZE, options.stream_window_bytes),
        _SETTING.pack(Setting.MAX_HEADER_LIST_SIZE, options.metadata_bytes_max),
    ]
    return b"".join(settings)


def parse_settings(flags: int, payload: bytes) -> list[tuple[int, int]]:
    """Return the identifier and the value of each setting in a SETTINGS frame."""
    is_ack_with_payload = flags & ACK != 0 and len(payload) > 0
    if is_ack_with_payload or len(payload) % _SETTING.size:
        raise Violation(f"SETTINGS of {len(payload)} bytes", Reason.FRAME_SIZE_ERROR)
    if len(payload) > SETTINGS_MAX * _SETTING.size:
        raise Violation(f"more than {SETTINGS_MAX} settings", Reason.ENHANCE_YOUR_CALM)
    return list(_SETTING.iter_unpack(payload))


def is_valid_setting(key: int, value: int) -> bool:
    if key == Setting.ENABLE_PUSH:
        return value <= 1
    if key == Setting.MAX_FRAME_SIZE:
        return PAYLOAD_BYTES_MAX <= value < 2**24
    return True


@final
class PartialHeaderBlock:
    """Collects a header block from a HEADERS frame and the CONTINUATION frames that follow it."""

    def __init__(self) -> None:
        self.flags = NO_FLAGS  # the flags of the HEADERS frame
        self._stream_id = NO_STREAM
        self._fragments: list[bytes] = []

    def begin(self, stream_id: int, flags: int, payload: bytes) -> None:
        """Add the payload of the HEADERS frame, without its padding and priority."""
        if flags & PADDED:
            payload = unpadded(payload)
        if flags & HAS_PRIORITY:
            priority_bytes = _FIXED_PAYLOAD_BYTES[PRIORITY]
            if len(payload) < priority_bytes:
                raise Violation("a priority is cut off", Reason.FRAME_SIZE_ERROR)
            check_priority(stream_id, payload)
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
