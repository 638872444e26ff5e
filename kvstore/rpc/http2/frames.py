"""Frames and error codes of HTTP/2 (RFC 9113 sections 4, 6 and 7)."""

from enum import IntEnum
from struct import Struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

# Frame types
DATA: Final = 0
HEADERS: Final = 1
PRIORITY: Final = 2
RST_STREAM: Final = 3
SETTINGS: Final = 4
PUSH_PROMISE: Final = 5
PING: Final = 6
GOAWAY: Final = 7
WINDOW_UPDATE: Final = 8
CONTINUATION: Final = 9

# Frame flags
NO_FLAGS: Final = 0
END_STREAM: Final = 0x1
ACK: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
HAS_PRIORITY: Final = 0x20

FRAME_PREFIX: Final = Struct(">IBI")  # the frame header: size << 8 | type, flags, stream ID
FRAME_PREFIX_BYTES: Final = 9
PAYLOAD_BYTES_MAX: Final = 16_384  # the frame size that every peer accepts, and our own limit
UINT31_MAX: Final = 2**31 - 1  # the largest stream ID and window size
INITIAL_WINDOW: Final = 65_535  # the size of a flow-control window until the peer changes it
CONNECTION_ID: Final = 0  # the stream ID of frames that concern the whole connection
NO_STREAM: Final = 0  # lower than the ID of every stream


class Setting(IntEnum):
    HEADER_TABLE_SIZE = 1
    ENABLE_PUSH = 2
    MAX_CONCURRENT_STREAMS = 3
    INITIAL_WINDOW_SIZE = 4
    MAX_FRAME_SIZE = 5
    MAX_HEADER_LIST_SIZE = 6


class Reason(IntEnum):
    """HTTP/2 error codes."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    CANCEL = 8
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11


class Violation(Exception):
    """The client has violated the protocol, so its connection must be closed."""

    def __init__(self, text: str, reason: Reason = Reason.PROTOCOL_ERROR) -> None:
        super().__init__(text)
        self.reason = reason


def frame(kind: int, flags: int, stream_id: int, payload: bytes) -> bytes:
    return FRAME_PREFIX.pack(len(payload) << 8 | kind, flags, stream_id) + payload


def uint32(value: int) -> bytes:
    """Encode a 32-bit field, such as a stream ID, a window increment or an error code."""
    return value.to_bytes(4, "big")


def unpadded(payload: bytes) -> bytes:
    """Return the content of a padded payload: the padding's length (one byte), the content, and the padding."""
    if not payload or payload[0] >= len(payload):
        raise Violation("more padding than the frame has")
    return payload[1 : len(payload) - payload[0]]
