"""gRPC message framing: a compression flag (one byte), the length (four bytes), and the message.

A framed message can be sent on any number of streams. An oversized message is refused based on its length prefix,
before any of it is buffered.
"""

import zlib
from struct import Struct
from typing import Final, final

from kvstore.errors import Code, KvError

PREFIX_BYTES: Final = 5
PART_BYTES: Final = 64  # Python's memory overhead for each buffered piece of an upload, however short
IDENTITY = "identity"
GZIP = "gzip"
DEFLATE = "deflate"
ENCODINGS: Final = {b"identity": IDENTITY, b"gzip": GZIP, b"deflate": DEFLATE}  # by their names on the wire
ACCEPTED: Final = b"identity,deflate,gzip"

_AWAITING_PREFIX: Final = -1  # the size of the next message is not known yet
_PREFIX: Final = Struct(">BI")  # the prefix: compression flag, length
_WBITS: Final = {GZIP: 16 + zlib.MAX_WBITS, DEFLATE: zlib.MAX_WBITS}  # adding 16 selects zlib's gzip format


def prefix_of(message: bytes) -> bytes:
    """Return the prefix of an uncompressed message."""
    return b"\0" + len(message).to_bytes(4, "big")


def frame(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4, "big") + message


def is_one_message(data: bytes, bytes_max: int) -> bool:
    """Return whether `data` is exactly one small, uncompressed message, which is by far the most common case."""
    size = len(data) - PREFIX_BYTES
    if not 0 <= size <= bytes_max:
        return False
    # The flag and the upper half of the length must be zero.
    return data.startswith(b"\0\0\0") and data[3] * 256 + data[4] == size


def too_large(size: int, bytes_max: int) -> KvError:
    return KvError(Code.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size} vs. {bytes_max})")


@final
class Deframer:
    """Extracts the messages from one direction of a stream."""

    __slots__ = (
        "_bytes_max",
        "_encoding",
        "_is_compressed",
        "_message_bytes",
        "_missing_bytes",
        "_partial_prefix",
        "_parts",
        "buffered_bytes",
    )

    def __init__(self, bytes_max: int, encoding: str = IDENTITY) -> None:
        """`bytes_max` limits the size of a message, both before and after decompression."""
        self._bytes_max = bytes_max
        self._encoding = encoding
        self._partial_prefix = b""  # an incomplete length prefix
        self._missing_bytes = _AWAITING_PREFIX  # bytes still missing from the current message
        self._message_bytes = 0  # the size of the current message
        self._is_compressed = False
        self._parts: list[bytes] = []  # the received parts of the current message
        self.buffered_bytes = 0  # the received bytes of an incomplete prefix or message

    @property
    def is_between_messages(self) -> bool:
        return not self.buffered_bytes and self._missing_bytes == _AWAITING_PREFIX

    @property
    def memory_bytes(self) -> int:
        return self.buffered_bytes + PART_BYTES * len(self._parts)

    def discard(self) -> None:
        """Free the incomplete message. `feed` must not be called after this."""
        if self._parts:
            self._parts = []

    def feed(self, data: bytes) -> list[bytes]:
        """Return the messages that `data` completes. Raises KvError, after which the stream is unusable."""
        is_at_message_start = self._missing_bytes == _AWAITING_PREFIX and not self._partial_prefix
        if is_at_message_start and is_one_message(data, self._bytes_max):
            return [data[PREFIX_BYTES:]]
        return self._feed_in_parts(data)

    def _feed_in_parts(self, data: bytes) -> list[bytes]:
        messages: list[bytes] = []
        offset = 0
        end = len(data)
        while True:
            if self._missing_bytes == _AWAITING_PREFIX:
                prefix_bytes_missing = PREFIX_BYTES - len(self._partial_prefix)
                self._partial_prefix += data[offset : offset + prefix_bytes_missing]
                offset = min(offset + prefix_bytes_missing, end)
                if len(self._partial_prefix) < PREFIX_BYTES:
                    break
                compression_flag, size = _PREFIX.unpack(self._partial_prefix)
                self._partial_prefix = b""
                self._begin_message(compression_flag, size)

            # If all of `data` belongs to the current message, it is kept as it is, without a copy.
            is_whole = offset == 0 and self._missing_bytes >= end
            part = data if is_whole else data[offset : offset + self._missing_bytes]
            if part:
                self._parts.append(part)
                self._missing_bytes -= len(part)
                offset += len(part)
            if self._missing_bytes:
                break
            messages.append(self._finish_message())

        if self._missing_bytes == _AWAITING_PREFIX:
            self.buffered_bytes = len(self._partial_prefix)
        else:
            self.buffered_bytes = self._message_bytes - self._missing_bytes
        return messages

    def _begin_message(self, compression_flag: int, size: int) -> None:
        if compression_flag > 1:
            raise KvError(Code.INTERNAL, f"grpc: received unexpected payload format {compression_flag}")
        if size > self._bytes_max:
            raise too_large(size, self._bytes_max)
        if compression_flag and self._encoding == IDENTITY:
            raise KvError(Code.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
        self._is_compressed = bool(compression_flag)
        self._message_bytes = self._missing_bytes = size

    def _finish_message(self) -> bytes:
        payload = self._parts[0] if len(self._parts) == 1 else b"".join(self._parts)
        self._parts = []
        self._missing_bytes = _AWAITING_PREFIX
        return self._inflated(payload) if self._is_compressed else payload

    def _inflated(self, payload: bytes) -> bytes:
        inflater = zlib.decompressobj(_WBITS[self._encoding])
        try:
            message = inflater.decompress(payload, self._bytes_max + 1)  # one extra byte reveals an oversized message
        except zlib.error as error:
            raise KvError(Code.INTERNAL, f"grpc: failed to decompress the received message: {error}") from None
        if len(message) > self._bytes_max:
            raise too_large(len(message), self._bytes_max)
        if not inflater.eof:
            raise KvError(Code.INTERNAL, "grpc: failed to decompress the received message: it is cut off")
        return message
