"""Decode and cache request headers.

A client sends the same few headers repeatedly, mostly as identical bytes; only gRPC's timeout and the idempotency key
differ between calls. These two are therefore split off, and each connection caches the result for the remaining
headers. If the key comes last and is not indexed, as from our own client, the rest of the block is not even decoded:

    the headers that every call repeats | a key prefix | the key's value

"Key" always means the idempotency key here. KEY_PREFIXES lists the ways in which HPACK can encode its header's name.
"""

from typing import Final, final

from kvstore.rpc.http2.fields import SharedFields
from kvstore.rpc.http2.hpack import Decoder
from kvstore.rpc.http2.key_header import IDEMPOTENCY_HEADER, KEY_PREFIXES, decode_short_string, is_short_string, pop_key
from kvstore.rpc.wire.metadata import ENTRY_BYTES, Header

CACHE_BYTES_MAX: Final = 8 * 1024  # for each connection

_TIMEOUT_HEADER: Final = b"grpc-timeout"
_OVERLONG_TIMEOUT_BYTES: Final = 32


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

        # The two caches.
        self._by_block: dict[bytes, CallHeaders] = {}  # a cache by encoded block, which saves the decoding
        self._fields_by_headers: dict[tuple[Header, ...], SharedFields] = {}  # a cache that saves the validation
        self._cached_bytes = 0  # the size of both caches

        # What earlier calls looked like, since the next call is probably similar.
        self._last_fields = SharedFields([])  # those of the last block that was decoded in full
        self._key_prefix: bytes | None = None  # the entry of KEY_PREFIXES that this client has been seen to use
        self._timeout_position = 0  # where the next header list probably has its timeout

    def read(self, block: bytes) -> CallHeaders:
        """Decode a header block in the cheapest of three ways, which are inlined for speed. Raises Violation."""
        # 1. The same bytes have come before.
        cached = self._by_block.get(block)
        if cached is not None:
            return cached

        # 2. A cached block is followed by a key, so only the key is decoded.
        if self._key_prefix is not None:
            before_key, _, encoded_key = block.rpartition(self._key_prefix)
            keyless = self._by_block.get(before_key)
            if before_key and keyless is not None and is_short_string(encoded_key):
                return CallHeaders(keyless.fields, keyless.timeout, decode_short_string(encoded_key))

        # 3. Decode everything. A block that changes the HPACK table must be decoded each time, so it is not cached.
        changes_before = self._decoder.changes
        headers = self._decoder.decode(block)
        ends_with_key = len(headers) > 0 and headers[-1][0] == IDEMPOTENCY_HEADER
        call_headers = self._split_headers(headers)  # removes the key from `headers`
        if self._decoder.changes == changes_before:
            self._cache(block, call_headers, ends_with_key)
        else:
            self._by_block.clear()  # the cached blocks refer to the old HPACK table
        if self._cached_bytes > CACHE_BYTES_MAX:
            self._clear_caches()
        return call_headers

    def _clear_caches(self) -> None:
        self._by_block = {}
        self._fields_by_headers = {}
        self._cached_bytes = 0

    def _cache(self, block: bytes, call_headers: CallHeaders, ends_with_key: bool) -> None:
        """Cache a block, if it has no idempotency key or ends with its only one."""
        if not call_headers.key:
            self._by_block[block] = call_headers
            self._cached_bytes += len(block) + ENTRY_BYTES
            return
        has_second_key = IDEMPOTENCY_HEADER in call_headers.fields.by_name
        if ends_with_key and not has_second_key:
            self._cache_without_key(block, call_headers)

    def _cache_without_key(self, block: bytes, call_headers: CallHeaders) -> None:
        """Cache the part of the block that comes before the idempotency key."""
        for prefix in KEY_PREFIXES:
            before_key, _, encoded_key = block.rpartition(prefix)
            if not before_key or not is_short_string(encoded_key):
                continue
            # Check that the match really is the key's header: the same bytes may occur inside another header's value.
            if decode_short_string(encoded_key) == call_headers.key:
                self._key_prefix = prefix
                self._by_block[before_key] = CallHeaders(call_headers.fields, call_headers.timeout)
                self._cached_bytes += len(before_key) + ENTRY_BYTES
                return

    def _split_headers(self, headers: list[Header]) -> CallHeaders:
        """Remove the timeout and the idempotency key from the list, and look up the remaining fields."""
        position = self._timeout_position
        is_at_usual_position = position < len(headers) and headers[position][0] == _TIMEOUT_HEADER
        if not is_at_usual_position:
            position = _count_headers_before_timeout(headers)
            self._timeout_position = position

        timeout = None
        has_timeout = position < len(headers)
        if has_timeout:
            _, timeout = headers[position]
            # An overlong timeout is invalid. It is left in the list, so that it counts towards the size limit.
            if len(timeout) < _OVERLONG_TIMEOUT_BYTES:
                del headers[position]

        # If the remaining headers are those of the previous call, there is no key to remove and nothing to look up.
        if headers == self._last_fields.headers:
            return CallHeaders(self._last_fields, timeout)
        key = pop_key(headers)
        self._last_fields = self._fields_by_headers.get(tuple(headers)) or self._validate_and_cache(headers)
        return CallHeaders(self._last_fields, timeout, key)

    def _validate_and_cache(self, headers: list[Header]) -> SharedFields:
        fields = SharedFields(headers)
        self._fields_by_headers[tuple(headers)] = fields
        self._cached_bytes += fields.size
        return fields


def _count_headers_before_timeout(headers: list[Header]) -> int:
    """Count the headers up to the first timeout, or all of them if there is none."""
    count = 0
    for name, _ in headers:
        if name == _TIMEOUT_HEADER:
            break
        count += 1
    return count
