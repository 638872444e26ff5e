"""Parse and validate the headers of a gRPC request on the native server.

This is one step on a request's way from the socket to a service:

    http2/connection.py    bytes -> HTTP/2 frames
    http2/headers.py       header block -> header list
    request_parsing.py     header list -> RequestHead (metadata, timeout, encoding), or a refusal
    routing.py             path -> method
    wire/framing.py        DATA frames -> messages
    generated_method.py    message -> protobuf object (fast-path services get the bytes and parse them themselves)
"""

import asyncio
from typing import Final

from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.errors import INVALID_CLIENT_API_VERSION, Code, KvError, retry_after
from kvstore.rpc.http2.fields import SharedFields
from kvstore.rpc.http2.key_header import IDEMPOTENCY_HEADER
from kvstore.rpc.http2.outbox import RESPONSE
from kvstore.rpc.wire import metadata
from kvstore.rpc.wire.framing import ACCEPTED, ENCODINGS, IDENTITY
from kvstore.rpc.wire.metadata import Headers

NO_MESSAGE: Final = KvError(Code.INTERNAL, "grpc: the client ended the call without a message")
CUT_MESSAGE: Final = KvError(Code.INTERNAL, "grpc: the client ended the call in the middle of a message")
SECOND_MESSAGE: Final = KvError(Code.INTERNAL, "grpc: the client sent a second message in a unary call")

API_VERSION: Final = b"client-api-version"  # Go's client sends it with each call
NO_TIMEOUT: Final = -1.0


class RequestHead:
    """The parsed headers of a call."""

    __slots__ = ("_shared_headers", "by_name", "encoding", "key", "timeout")

    def __init__(self, fields: SharedFields, timeout: bytes | None, key: bytes) -> None:
        """`timeout` is the value of the grpc-timeout header. Raises KvError if it is malformed."""
        self._shared_headers = fields.headers
        self.key = key  # the idempotency key; it differs in each call, so it is not among the shared `fields`
        self.by_name = fields.by_name
        self.timeout = NO_TIMEOUT if timeout is None else metadata.decode_timeout(timeout)  # in seconds
        self.encoding = ENCODINGS.get(fields.by_name.get(b"grpc-encoding", b"identity"), IDENTITY)

    @property
    def headers(self) -> Headers:
        return (*self._shared_headers, (IDEMPOTENCY_HEADER, self.key)) if self.key else self._shared_headers

    def text(self, name: str) -> str:
        if self.key and name == IDEMPOTENCY_KEY:
            return self.key.decode("latin-1")
        value = self.by_name.get(name.encode())
        return "" if value is None else value.decode("latin-1")

    def deadline(self, loop: asyncio.AbstractEventLoop) -> float:
        """Return the deadline on the loop's clock for a call that starts now, or NO_TIMEOUT."""
        return NO_TIMEOUT if self.timeout == NO_TIMEOUT else loop.time() + self.timeout


def failure_response(error: KvError) -> Headers:
    """Return the trailers-only response for a failed call."""
    headers = (*RESPONSE, *metadata.status_headers(error))
    seconds = retry_after(error.message)
    if seconds is None:
        return headers
    # If a gRPC client's retry policy covers this status, this header tells it how long to wait (gRFC A6).
    return (*headers, (b"grpc-retry-pushback-ms", b"%d" % round(1000 * seconds)))


def is_grpc(fields: SharedFields) -> bool:
    return fields.by_name.get(b"content-type", b"").startswith(metadata.CONTENT_TYPE)


def refusal_response(fields: SharedFields, bytes_max: int) -> Headers | None:
    """Validate a request's headers. Return the response that refuses it, or None if it is valid."""
    by_name = fields.by_name
    if fields.size > bytes_max:
        text = f"grpc: received metadata size exceeds hard limit ({fields.size} vs. {bytes_max})"
        return failure_response(KvError(Code.RESOURCE_EXHAUSTED, text))
    if by_name[b":method"] != b"POST":
        return ((b":status", b"405"), (b"allow", b"POST"))
    if not is_grpc(fields):
        return ((b":status", b"415"),)

    encoding = by_name.get(b"grpc-encoding", b"identity")
    if encoding not in ENCODINGS:
        text = f"grpc: Decompressor is not installed for grpc-encoding {encoding[:100].decode('latin-1')!r}"
        return (*failure_response(KvError(Code.UNIMPLEMENTED, text)), (b"grpc-accept-encoding", ACCEPTED))

    try:
        by_name.get(API_VERSION, b"").decode()
    except UnicodeDecodeError:  # older versions of etcd crash on a version that is not UTF-8
        return failure_response(INVALID_CLIENT_API_VERSION)
    return None
