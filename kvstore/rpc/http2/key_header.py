"""Find the header with a call's idempotency key, in an encoded block or in a decoded list.

Our own client puts it last, so that an encoded block has three parts:

    the headers that every call repeats | one of KEY_PREFIXES | the key, as a short HPACK string
"""

from typing import Final

from kvstore.common.idempotency import IDEMPOTENCY_KEY, KEY_LENGTH_MAX, warn_of_empty_key
from kvstore.rpc.http2.huffman import decode_huffman
from kvstore.rpc.wire.metadata import Header

IDEMPOTENCY_HEADER: Final = IDEMPOTENCY_KEY.encode()

# The parts of the first byte of an HPACK string.
_HUFFMAN_FLAG: Final = 0x80
_LENGTH_MASK: Final = 0x7F

# The HPACK encodings with which the header of the idempotency key can begin.
_NOT_INDEXED: Final = b"\x00"
_NEVER_INDEXED: Final = b"\x10"
_PLAIN_NAME: Final = bytes([len(IDEMPOTENCY_HEADER)]) + IDEMPOTENCY_HEADER
_HUFFMAN_NAME: Final = bytes.fromhex("8b3485a6b3a4b513d2dd4beb")  # the same name and its length, Huffman-coded
KEY_PREFIXES: Final = [
    _NOT_INDEXED + _PLAIN_NAME,
    _NOT_INDEXED + _HUFFMAN_NAME,
    _NEVER_INDEXED + _PLAIN_NAME,
    _NEVER_INDEXED + _HUFFMAN_NAME,
]


def is_short_string(data: bytes) -> bool:
    """Whether the bytes are exactly one non-empty HPACK string whose length fits into its first byte."""
    length = len(data) - 1
    if not 0 < length < _LENGTH_MASK:
        return False
    declared_length = data[0] & _LENGTH_MASK
    return declared_length == length


def decode_short_string(data: bytes) -> bytes:
    """Decode a short HPACK string. Its first byte has the Huffman flag and the length."""
    return decode_huffman(data[1:]) if data[0] & _HUFFMAN_FLAG else data[1:]


def pop_key(headers: list[Header]) -> bytes:
    """Remove and return the last idempotency key. An overlong key stays, so that it counts towards the size limit."""
    for position in range(len(headers) - 1, -1, -1):
        name, value = headers[position]
        if name != IDEMPOTENCY_HEADER:
            continue
        if not value:
            warn_of_empty_key()
        if len(value) > KEY_LENGTH_MAX:
            return b""
        del headers[position]
        return value
    return b""
