"""gRPC message framing: a compression flag (one byte), the length (four bytes), and the message.

A framed message can be sent on any number of streams. An oversized message is refused based on its length prefix,
before any of it is buffered.
"""

import zlib
from struct import Struct
from typing import Final, final

from kvstore.errors import Code, KvError

HEAD_BYTES: Final = 5
PART_BYTES: Final = 64  # Python's memory overhead for each buffered piece of an upload, however short
IDENTITY = "identity"
GZIP = "gzip"
DEFLATE = "deflate"
ENCODINGS: Final = {b"identity": IDENTITY, b"gzip": GZIP, b"deflate": DEFLATE}  # by their names on the wire
ACCEPTED: Final = b"identity,deflate,gzip"

_HEAD: Final = Struct(">BI")
_WBITS: Final = {GZIP: 16 + zlib.MAX_WBITS, DEFLATE: zlib.MAX_WBITS}


def head_of(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4, "big")


def frame(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4, "big") + message


def is_one_message(data: bytes, bytes_max: int) -> bool:
    """Return whether `data` is exactly one small, uncompressed message, which is by far the most common case."""
    size = len(data) - HEAD_BYTES
    if not 0 <= size <= bytes_max:
        return False
    # The flag and the upper half of the length must be zero.
    return data.startswith(b"\0\0\0") and data[3] * 256 + data[4] == size


def compressed_frame(message: bytes, encoding: str) -> bytes:
    deflater = zlib.compressobj(wbits=_WBITS[encoding])
    packed = deflater.compress(message) + deflater.flush()
    return b"\1" + len(packed).to_bytes(4, "big") + packed


def too_large(size: int, bytes_max: int) -> KvError:
    return KvError(Code.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size} vs. {bytes_max})")


@final
class Deframer:
    """Extracts the messages from one direction of a stream."""

    __slots__ = ("_bytes_max", "_encoding", "_head", "_is_compressed", "_missing", "_parts", "_size", "buffered_bytes")

    def __init__(self, bytes_max: int, encoding: str = IDENTITY) -> None:
        """`bytes_max` limits the size of a message, both before and after decompression."""
        self._bytes_max = bytes_max
        self._encoding = encoding
        self._head = b""  # an incomplete length prefix
        self._missing = -1  # bytes still missing from the current message; -1 until its prefix is complete
        self._size = 0  # the size of the current message
        self._is_compressed = False
        self._parts: list[bytes] = []  # the received parts of the current message
        self.buffered_bytes = 0  # the received bytes of an incomplete prefix or message

    @property
    def is_between_messages(self) -> bool:
        return not self.buffered_bytes and self._missing < 0

    @property
    def memory_bytes(self) -> int:
        return self.buffered_bytes + PART_BYTES * len(self._parts)

    def discard(self) -> None:
        """Free the incomplete message. `feed` must not be called after this."""
        if self._parts:
            self._parts = []

    def feed(self, data: bytes) -> list[bytes]:
        """Return the messages that `data` completes. Raises KvError, after which the stream is unusable."""
        if self._missing < 0 and not self._head and is_one_message(data, self._bytes_max):
            return [data[HEAD_BYTES:]]
        return self._feed(data)

    def _feed(self, data: bytes) -> list[bytes]:
        messages: list[bytes] = []
        offset = 0
        end = len(data)
        while True:
            if self._missing < 0:
                head_missing = HEAD_BYTES - len(self._head)
                self._head += data[offset : offset + head_missing]
                offset = min(offset + head_missing, end)
                if len(self._head) < HEAD_BYTES:
                    break
                flag, size = _HEAD.unpack(self._head)
                self._head = b""
                self._begin(flag, size)

            is_whole = offset == 0 and self._missing >= end  # then the data need not be copied
            part = data if is_whole else data[offset : offset + self._missing]
            if part:
                self._parts.append(part)
                self._missing -= len(part)
                offset += len(part)
            if self._missing:
                break
            messages.append(self._complete())

        self.buffered_bytes = len(self._head) if self._missing < 0 else self._size - self._missing
        return messages

    def _begin(self, flag: int, size: int) -> None:
        if flag > 1:
            raise KvError(Code.INTERNAL, f"grpc: received unexpected payload format {flag}")
        if size > self._bytes_max:
            raise too_large(size, self._bytes_max)
        if flag and self._encoding == IDENTITY:
            raise KvError(Code.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
        self._is_compressed = bool(flag)
        self._size = self._missing = size

    def _complete(self) -> bytes:
        payload = self._parts[0] if len(self._parts) == 1 else b"".join(self._parts)
        self._parts = []
        self._missing = -1
        return self._inflated(payload) if self._is_compressed else payload

    def _inflated(self, payload: bytes) -> bytes:
        inflater = zlib.decompressobj(_WBITS[self._encoding])
        try:
            message = inflater.decompress(payload, self._bytes_max + 1)
        except zlib.error as error:
            raise KvError(Code.INTERNAL, f"grpc: failed to decompress the received message: {error}") from None
        if len(message) > self._bytes_max:
            raise too_large(len(message), self._bytes_max)
        if not inflater.eof:
            raise KvError(Code.INTERNAL, "grpc: failed to decompress the received message: it is cut off")
        return message
