"""Decode and cache request headers.

A client sends the same few headers repeatedly, mostly as identical bytes; only gRPC's timeout and the idempotency key
differ between calls. These two are therefore split off, and each connection caches the result for the remaining
headers. If the key comes last and is not indexed, as from our own client, the rest of the block is not even decoded.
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
        self._by_block: dict[bytes, CallHeaders] = {}  # a cache by encoded block, which saves the decoding
        self._fields_by_headers: dict[tuple[Header, ...], SharedFields] = {}  # a cache that saves the validation
        self._cached_bytes = 0  # the size of both caches
        self._last_fields = SharedFields([])
        self._key_prefix: bytes | None = None  # the entry of KEY_PREFIXES that this client has been seen to use
        self._timeout_position = 0  # where the next header list probably has its timeout

    def read(self, block: bytes) -> CallHeaders:
        """Decode a header block in the cheapest of three ways. Raises Violation.

        1. The same bytes have come before, so the cached result is returned.
        2. The bytes are a cached block followed by an idempotency key, so only the key is decoded.
        3. The block is decoded in full. It is then cached for the first two ways, unless it has changed the HPACK
           table, because the same bytes would mean something else next time.
        """
        cached = self._by_block.get(block)
        if cached is not None:
            return cached

        if self._key_prefix is not None:
            before_key, _, encoded_key = block.rpartition(self._key_prefix)
            keyless = self._by_block.get(before_key)
            if before_key and keyless is not None and is_short_string(encoded_key):
                return CallHeaders(keyless.fields, keyless.timeout, decode_short_string(encoded_key))

        table_changes = self._decoder.changes
        headers = self._decoder.decode(block)
        last_name = headers[-1][0] if headers else None  # read now, because `_split_headers` removes headers
        call_headers = self._split_headers(headers)
        if self._decoder.changes == table_changes:
            self._cache(block, call_headers, last_name)
        else:
            self._by_block.clear()  # the cached blocks refer to the old HPACK table
        if self._cached_bytes > CACHE_BYTES_MAX:
            self._clear_caches()
        return call_headers

    def _clear_caches(self) -> None:
        self._by_block = {}
        self._fields_by_headers = {}
        self._cached_bytes = 0

    def _cache(self, block: bytes, call_headers: CallHeaders, last_name: bytes | None) -> None:
        """Cache a block, if it has no idempotency key or ends with its only one."""
        if not call_headers.key:
            self._by_block[block] = call_headers
            self._cached_bytes += len(block) + ENTRY_BYTES
            return
        has_second_key = IDEMPOTENCY_HEADER in call_headers.fields.by_name
        if last_name == IDEMPOTENCY_HEADER and not has_second_key:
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
        timeout = None
        if is_at_usual_position or self._seek_timeout(headers):
            _, timeout = headers[self._timeout_position]
            # An overlong timeout is invalid. It is left in the list, so that it counts towards the size limit.
            if len(timeout) < _OVERLONG_TIMEOUT_BYTES:
                del headers[self._timeout_position]

        # If the remaining headers are those of the previous call, there is no key to remove and nothing to look up.
        if headers == self._last_fields.headers:
            return CallHeaders(self._last_fields, timeout)
        key = pop_key(headers)
        self._last_fields = self._fields_by_headers.get(tuple(headers)) or self._validate_and_cache(headers)
        return CallHeaders(self._last_fields, timeout, key)

    def _seek_timeout(self, headers: list[Header]) -> bool:
        """Move `_timeout_position` to the first timeout, and return whether there is one."""
        self._timeout_position = 0
        for name, _ in headers:
            if name == _TIMEOUT_HEADER:
                return True
            self._timeout_position += 1
        return False

    def _validate_and_cache(self, headers: list[Header]) -> SharedFields:
        fields = SharedFields(headers)
        self._fields_by_headers[tuple(headers)] = fields
        self._cached_bytes += fields.size
        return fields
