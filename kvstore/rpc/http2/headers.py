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
CACHE_BYTES_MAX: Final = 8 * 1024  # for each connection
NO_CONTENT_LENGTH: Final = -1
IDEMPOTENCY_HEADER: Final = IDEMPOTENCY_KEY.encode()

_TIMEOUT_HEADER: Final = b"grpc-timeout"
_LENGTH_DIGITS_MAX: Final = 18  # a content-length must fit into 63 bits

# The parts of the first byte of an HPACK string.
_HUFFMAN_FLAG: Final = 0x80
_LENGTH_MASK: Final = 0x7F

# The HPACK encodings with which the header of the idempotency key can begin.
_NOT_INDEXED: Final = b"\x00"
_NEVER_INDEXED: Final = b"\x10"
_PLAIN_NAME: Final = bytes([len(IDEMPOTENCY_HEADER)]) + IDEMPOTENCY_HEADER
_HUFFMAN_NAME: Final = bytes.fromhex("8b3485a6b3a4b513d2dd4beb")  # the same name and its length, Huffman-coded
_KEY_PREFIXES: Final = [
    _NOT_INDEXED + _PLAIN_NAME,
    _NOT_INDEXED + _HUFFMAN_NAME,
    _NEVER_INDEXED + _PLAIN_NAME,
    _NEVER_INDEXED + _HUFFMAN_NAME,
]

_NAME: Final = re.compile(rb"[0-9a-z!#$%&'*+.^_`|~-]+")  # a lower-case token, such as content-type
# Text such as "Bearer abc": no control characters except tabs, and no space or tab at either end.
_VALUE: Final = re.compile(rb"(?![ \t])[\t\x20-\x7e\x80-\xff]*+(?<![ \t])")
_PSEUDO_NAMES: Final = frozenset([b":method", b":scheme", b":path", b":authority"])
_HTTP1_ONLY_NAMES: Final = frozenset(
    [b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"]
)


def _are_valid(headers: Headers, by_name: dict[bytes, bytes]) -> bool:
    """Return whether the headers are valid. Pseudo-headers must come first and must not repeat."""
    pseudo_count = len(_PSEUDO_NAMES.intersection(by_name))
    # _NAME allows no colon, so this also rejects a pseudo-header that is late, repeated or unknown.
    if not all(_NAME.fullmatch(name) for name, _ in headers[pseudo_count:]):
        return False
    if not all(_VALUE.fullmatch(value) for _, value in headers):
        return False
    if not _HTTP1_ONLY_NAMES.isdisjoint(by_name):
        return False
    return by_name.get(b"te", b"trailers").lower() == b"trailers"  # the only value of te that HTTP/2 allows


def _content_length(headers: Headers) -> int | None:
    """Return the content-length, NO_CONTENT_LENGTH if there is none, or None if it is repeated or malformed."""
    values = [value for name, value in headers if name == b"content-length"]
    if not values:
        return NO_CONTENT_LENGTH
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
class SharedFields:
    """All headers of a block except the timeout and the idempotency key."""

    __slots__ = ("by_name", "headers", "is_request", "is_trailer", "length", "size")

    def __init__(self, headers: Headers) -> None:
        """Validate the headers. Raises Violation if they are larger than BYTES_MAX."""
        self.headers = headers
        self.by_name = dict(headers)  # a repeated header has its last value
        self.size = size_of(headers)
        if self.size > BYTES_MAX:
            raise Violation(f"more than {BYTES_MAX} bytes of headers", Reason.ENHANCE_YOUR_CALM)

        length = _content_length(headers)
        self.length = NO_CONTENT_LENGTH if length is None else length
        is_valid = length is not None and _are_valid(headers, self.by_name)
        self.is_request = is_valid and _has_request_line(self.by_name)
        self.is_trailer = is_valid and _PSEUDO_NAMES.isdisjoint(self.by_name)


@final
class CallHeaders:
    """A decoded header block: the fields that calls share, and the timeout and idempotency key of one call."""

    __slots__ = ("fields", "key", "timeout")

    def __init__(self, fields: SharedFields, timeout: bytes | None, key: bytes = b"") -> None:
        self.fields = fields
        self.timeout = timeout  # the value of grpc-timeout, such as b"5S"
        self.key = key  # empty if the call has no idempotency key


@final
class HeaderDecoder:
    """The header decoder and cache of one connection."""

    def __init__(self) -> None:
        self._decoder = Decoder()
        self._by_block: dict[bytes, CallHeaders] = {}  # a cache by encoded block, which saves the decoding
        self._fields_by_headers: dict[tuple[Header, ...], SharedFields] = {}  # a cache that saves the validation
        self._cached_bytes = 0  # the size of both caches
        self._last_fields = SharedFields([])
        self._key_prefix: bytes | None = None  # the entry of _KEY_PREFIXES that this client has been seen to use
        self._timeout_position = 0  # the position of the timeout in the previous header list

    def read(self, block: bytes) -> CallHeaders:
        """Decode a header block in the cheapest of three ways. Raises Violation.

        1. The same bytes have come before, so the cached result is returned.
        2. The bytes are a cached block followed by an idempotency key, so only the key is decoded.
        3. The block is decoded in full. It is then cached for the first two ways, unless it has changed the HPACK
           table, because the same bytes would mean something else next time.
        """
        call_headers = self._by_block.get(block)
        if call_headers is not None:
            return call_headers

        if self._key_prefix is not None:
            before_key, _, encoded_key = block.rpartition(self._key_prefix)
            call_headers = self._by_block.get(before_key)
            if before_key and call_headers is not None and _is_short_string(encoded_key):
                return CallHeaders(call_headers.fields, call_headers.timeout, _decode_short_string(encoded_key))

        table_changes = self._decoder.changes
        headers = self._decoder.decode(block)
        last_name = headers[-1][0] if headers else None
        call_headers = self._split_headers(headers)
        if self._decoder.changes != table_changes:
            self._by_block.clear()  # the cached blocks refer to the old HPACK table
        elif call_headers.key:
            has_second_key = IDEMPOTENCY_HEADER in call_headers.fields.by_name
            if last_name == IDEMPOTENCY_HEADER and not has_second_key:
                self._cache_without_key(block, call_headers)
        else:
            self._by_block[block] = call_headers
            self._cached_bytes += len(block) + ENTRY_BYTES

        if self._cached_bytes > CACHE_BYTES_MAX:
            self._by_block = {}
            self._fields_by_headers = {}
            self._cached_bytes = 0
        return call_headers

    def _cache_without_key(self, block: bytes, call_headers: CallHeaders) -> None:
        """Cache the part of the block that comes before the idempotency key."""
        for prefix in _KEY_PREFIXES:
            before_key, _, encoded_key = block.rpartition(prefix)
            if not before_key or not _is_short_string(encoded_key):
                continue
            # Check that the match really is the key's header: the same bytes may occur inside another header's value.
            if _decode_short_string(encoded_key) == call_headers.key:
                self._key_prefix = prefix
                self._by_block[before_key] = CallHeaders(call_headers.fields, call_headers.timeout)
                self._cached_bytes += len(before_key) + ENTRY_BYTES
                return

    def _split_headers(self, headers: list[Header]) -> CallHeaders:
        """Remove the timeout and the idempotency key from the list, and look up the remaining fields."""
        timeout = None
        # Try the previous position first. If there is no timeout, the search leaves `position` at the end of the list.
        position = self._timeout_position
        if position >= len(headers) or headers[position][0] != _TIMEOUT_HEADER:
            position = 0
            for name, _ in headers:
                if name == _TIMEOUT_HEADER:
                    break
                position += 1
            self._timeout_position = position
        if position < len(headers):
            timeout = headers[position][1]
            # An overlong timeout is invalid. It is left in the list, so that it counts towards the size limit.
            if len(timeout) < ENTRY_BYTES:
                del headers[position]

        # If the remaining headers are those of the previous call, there is no key to remove and nothing to look up.
        key = b""
        if headers != self._last_fields.headers:
            key = _pop_key(headers)
            shared_headers = tuple(headers)
            if shared_headers not in self._fields_by_headers:
                self._fields_by_headers[shared_headers] = SharedFields(headers)
                self._cached_bytes += self._fields_by_headers[shared_headers].size
            self._last_fields = self._fields_by_headers[shared_headers]
        return CallHeaders(self._last_fields, timeout, key)


def _is_short_string(data: bytes) -> bool:
    """Whether the bytes are exactly one short, non-empty HPACK string."""
    return 1 < len(data) < 128 and data[0] & _LENGTH_MASK == len(data) - 1


def _decode_short_string(data: bytes) -> bytes:
    """Decode a short HPACK string. Its first byte has the Huffman flag and the length."""
    return decode_huffman(data[1:]) if data[0] & _HUFFMAN_FLAG else data[1:]


def _pop_key(headers: list[Header]) -> bytes:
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
