"""Fuzzes the HPACK decoder and the header cache. An input's pieces are the header blocks of one connection.

Both must return the same headers as the hpack library, and reject the blocks that the library rejects.
"""

import hpack

from kvstore.rpc.http2.frames import Violation
from kvstore.rpc.http2.headers import CallHeaders, HeaderDecoder
from kvstore.rpc.http2.hpack import Decoder, encode
from kvstore.rpc.http2.key_header import IDEMPOTENCY_HEADER
from kvstore.rpc.wire.metadata import ENTRY_BYTES, Header
from tests.kvstore.fuzz.guided.support import CUT

MODULES = tuple(f"kvstore.rpc.http2.{name}" for name in ("hpack", "huffman", "headers", "key_header", "fields"))
WORDS = (b"\x00\x0f" + IDEMPOTENCY_HEADER, b"\x00\x0cgrpc-timeout", b"\x00\x02te", b"\x0f\x0d", b"\x3f\xe1\x1f")

TIMEOUT = b"grpc-timeout"
REQUEST = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/a"), (b"content-type", b"application/grpc")]
# Errors for kvstore's own limits, which RFC 7541 allows and the library does not share.
OUR_LIMITS = ("more than", "comes too late", "a number that is too long")


def seeds() -> list[bytes]:
    calls = [
        [*REQUEST, (TIMEOUT, b"%dS" % (number // 2)), (IDEMPOTENCY_HEADER, b"k%d" % number)] for number in range(4)
    ]
    other = [*REQUEST, (b"token", b"t" * 60), (b"content-length", b"12"), (b"te", b"trailers")]
    indexing = hpack.Encoder()
    small = hpack.Encoder()
    small.header_table_size = 100
    return [
        CUT.join(encode(headers) for headers in [*calls, other, other]),
        CUT.join(indexing.encode(headers) for headers in [*calls, other, other]),
        CUT.join(small.encode(headers, huffman=False) for headers in calls),
        CUT.join([encode([(IDEMPOTENCY_HEADER, b"k"), (b"a", encode([(IDEMPOTENCY_HEADER, b"k")]))])] * 2),
    ]


def check(data: bytes) -> bool:
    decoder, heads, library = Decoder(), HeaderDecoder(), hpack.Decoder(max_header_list_size=1 << 30)
    for block in data.split(CUT):
        try:
            expected = [(bytes(name), bytes(value)) for name, value in library.decode(block, raw=True)]
        except hpack.HPACKError:
            expected = None
        try:
            head = heads.read(block)
        except Violation as violation:
            assert expected is None or any(limit in str(violation) for limit in OUR_LIMITS)  # noqa: PT017
            return False
        assert decoder.decode(block) == expected
        assert _comparable(_joined(head)) == _comparable(expected)
        lower = [(name.lower(), value) for name, value in expected if name]
        assert hpack.Decoder(1 << 30).decode(encode(lower), raw=True) == lower
    return True


def _joined(head: CallHeaders) -> list[Header]:
    timeout = [(TIMEOUT, head.timeout)] if head.timeout is not None and len(head.timeout) < ENTRY_BYTES else []
    return [*head.fields.headers, *timeout, (IDEMPOTENCY_HEADER, head.key)]


def _comparable(headers: list[Header]) -> tuple[list[Header], list[Header]]:
    """Normalize headers for comparison.

    The cache may reorder the timeout and the idempotency key, and treats an empty key as absent.
    """
    moved = [
        header
        for header in headers
        if header[0] in (TIMEOUT, IDEMPOTENCY_HEADER) and header != (IDEMPOTENCY_HEADER, b"")
    ]
    return [header for header in headers if header[0] not in (TIMEOUT, IDEMPOTENCY_HEADER)], sorted(moved)
