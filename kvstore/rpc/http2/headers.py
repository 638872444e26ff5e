"""Decode, validate and cache request headers (RFC 9113 section 8).

A client sends the same few headers repeatedly, mostly as identical bytes; only gRPC's timeout and the idempotency key
differ between calls. These two are therefore split off, and each connection caches the result for the remaining
headers. If the key comes last and is not indexed, as from our own client, the rest of the block is not even decoded.

Any :authority is accepted, because etcd's clients send "http://host:port" (3.4) or "#initially=[...]" (3.5.0).
"""

import re
from typing import Final, final

from kvstore.common.idempotency import IDEMPOTENCY_KEY, KEY_LENGTH_MAX, warn_of_empty_key
from kvstore.rpc.http2.frames import Reason, Violation
from kvstore.rpc.http2.hpack import Decoder, decode_huffman
from kvstore.rpc.wire.metadata import ENTRY_BYTES, Header, Headers, size_of

BYTES_MAX: Final = 1024 * 1024  # larger headers close the connection; the per-call limit is far lower
REMEMBERED_BYTES: Final = 8 * 1024  # the size limit of a connection's header cache
ANY_LENGTH: Final = -1
KEY: Final = IDEMPOTENCY_KEY.encode()

_TIMEOUT: Final = b"grpc-timeout"
_LENGTH_DIGITS_MAX: Final = 18  # a content-length must fit into 63 bits

# The HPACK encodings with which the header of the idempotency key can begin.
_NOT_INDEXED: Final = b"\x00"
_NEVER_INDEXED: Final = b"\x10"
_PLAIN_KEY: Final = bytes([len(KEY)]) + KEY
_HUFFMAN_KEY: Final = bytes.fromhex("8b3485a6b3a4b513d2dd4beb")
_KEY_LITERALS: Final = [
    _NOT_INDEXED + _PLAIN_KEY,
    _NOT_INDEXED + _HUFFMAN_KEY,
    _NEVER_INDEXED + _PLAIN_KEY,
    _NEVER_INDEXED + _HUFFMAN_KEY,
]

_NAME: Final = re.compile(rb"[0-9a-z!#$%&'*+.^_`|~-]+")
_VALUE: Final = re.compile(rb"(?![ \t])[\t\x20-\x7e\x80-\xff]*+(?<![ \t])")
_PSEUDO: Final = frozenset([b":method", b":scheme", b":path", b":authority"])
_OF_HTTP1: Final = frozenset([b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"])


def _are_valid(headers: Headers, by_name: dict[bytes, bytes]) -> bool:
    """Return whether the headers are valid. Pseudo-headers must come first and must not repeat."""
    pseudo_count = len(_PSEUDO.intersection(by_name))
    if not all(_NAME.fullmatch(name) for name, _ in headers[pseudo_count:]):
        return False
    if not all(_VALUE.fullmatch(value) for _, value in headers):
        return False
    if not _OF_HTTP1.isdisjoint(by_name):
        return False
    return by_name.get(b"te", b"trailers").lower() == b"trailers"


def _content_length(headers: Headers) -> int | None:
    """Return the content-length, ANY_LENGTH if there is none, or None if it is repeated or malformed."""
    values = [value for name, value in headers if name == b"content-length"]
    if not values:
        return ANY_LENGTH
    if len(values) > 1:
        return None
    digits = values[0]
    if not digits.isdigit() or len(digits) > _LENGTH_DIGITS_MAX:
        return None
    return int(digits)


def _has_request_line(by_name: dict[bytes, bytes]) -> bool:
    if not by_name.get(b":method") or not by_name.get(b":scheme"):
        return False
    return by_name.get(b":path", b"").startswith((b"/", b"*"))


@final
class Fields:
    """All headers of a block except the timeout and the idempotency key."""

    __slots__ = ("by_name", "headers", "is_request", "is_trailer", "length", "size")

    def __init__(self, headers: Headers) -> None:
        """Raises Violation."""
        self.headers = headers
        self.by_name = dict(headers)  # a repeated header has its last value
        self.size = size_of(headers)
        if self.size > BYTES_MAX:
            raise Violation(f"more than {BYTES_MAX} bytes of headers", Reason.ENHANCE_YOUR_CALM)

        length = _content_length(headers)
        self.length = ANY_LENGTH if length is None else length
        is_valid = length is not None and _are_valid(headers, self.by_name)
        self.is_request = is_valid and _has_request_line(self.by_name)
        self.is_trailer = is_valid and _PSEUDO.isdisjoint(self.by_name)


@final
class Head:
    """A decoded header block: the fields that calls share, and the timeout and idempotency key of one call."""

    __slots__ = ("fields", "key", "timeout")

    def __init__(self, fields: Fields, timeout: bytes | None, key: bytes = b"") -> None:
        self.fields = fields
        self.timeout = timeout
        self.key = key


@final
class Heads:
    """The header decoder and cache of one connection."""

    def __init__(self) -> None:
        self._decoder = Decoder()
        self._by_block: dict[bytes, Head] = {}
        self._fields: dict[tuple[Header, ...], Fields] = {}
        self._bytes = 0  # the size of both caches
        self._last = Fields([])
        self._key_literal = b""  # the entry of _KEY_LITERALS that this client uses
        self._timeout_at = 0  # the position of the timeout in the previous header list

    def read(self, block: bytes) -> Head:
        """Decode a header block. Raises Violation."""
        head = self._by_block.get(block)
        if head is not None:
            return head

        if self._key_literal:
            rest, _, value = block.rpartition(self._key_literal)
            head = self._by_block.get(rest)
            if rest and head is not None and _is_string(value):
                return Head(head.fields, head.timeout, _string(value))

        changes = self._decoder.changes
        headers = self._decoder.decode(block)
        last = headers[-1] if headers else None
        head = self._head_of(headers)
        if self._decoder.changes != changes:
            self._by_block.clear()  # the cached blocks refer to the old HPACK table
        elif head.key:
            ends_with_key = last is not None and last[0] == KEY
            if ends_with_key and KEY not in head.fields.by_name:
                self._remember_without_key(block, head)
        else:
            self._by_block[block] = head
            self._bytes += len(block) + ENTRY_BYTES

        if self._bytes > REMEMBERED_BYTES:
            self._by_block = {}
            self._fields = {}
            self._bytes = 0
        return head

    def _remember_without_key(self, block: bytes, head: Head) -> None:
        """Cache the part of the block that comes before the idempotency key."""
        for literal in _KEY_LITERALS:
            rest, _, value = block.rpartition(literal)
            if not rest or not _is_string(value):
                continue
            # Check that the match really is the key's header: the same bytes may occur inside another header's value.
            if _string(value) == head.key:
                self._key_literal = literal
                self._by_block[rest] = Head(head.fields, head.timeout)
                self._bytes += len(rest) + ENTRY_BYTES
                return

    def _head_of(self, headers: list[Header]) -> Head:
        """Remove the timeout and the idempotency key from the list, and look up the remaining fields."""
        timeout = None
        position = self._timeout_at
        if position >= len(headers) or headers[position][0] != _TIMEOUT:
            position = 0
            for name, _ in headers:
                if name == _TIMEOUT:
                    break
                position += 1
            self._timeout_at = position
        if position < len(headers):
            timeout = headers[position][1]
            # An overlong timeout is invalid. It is left in the list, so that it counts towards the size limit.
            if len(timeout) < ENTRY_BYTES:
                del headers[position]

        key = b""
        if headers != self._last.headers:
            key = _pop_key(headers)
            rest = tuple(headers)
            if rest not in self._fields:
                self._fields[rest] = Fields(headers)
                self._bytes += self._fields[rest].size
            self._last = self._fields[rest]
        return Head(self._last, timeout, key)


def _is_string(data: bytes) -> bool:
    """Whether the bytes are exactly one short, non-empty HPACK string."""
    return 1 < len(data) < 128 and data[0] & 0x7F == len(data) - 1


def _string(data: bytes) -> bytes:
    """Decode a short HPACK string. Its first byte has the Huffman flag and the length."""
    return decode_huffman(data[1:]) if data[0] & 0x80 else data[1:]


def _pop_key(headers: list[Header]) -> bytes:
    """Remove and return the last idempotency key. An overlong key stays, so that it counts towards the size limit."""
    for position in range(len(headers) - 1, -1, -1):
        name, value = headers[position]
        if name != KEY:
            continue
        if not value:
            warn_of_empty_key()
        if len(value) > KEY_LENGTH_MAX:
            return b""
        del headers[position]
        return value
    return b""
