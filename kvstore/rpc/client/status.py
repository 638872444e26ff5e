"""Convert trailers, HTTP statuses and reset codes to gRPC statuses."""

from typing import Final, TypeAlias

from kvstore.errors import Code
from kvstore.rpc.client.nghttp2 import ErrorCode, Headers, StreamClosed
from kvstore.rpc.wire.metadata import CONTENT_TYPE, decode_message

Status: TypeAlias = tuple[Code, str]  # the status code of a call, and its details

_CODES: Final[dict[int, Code]] = {code.value: code for code in Code}

DEADLINE_EXCEEDED: Final[Status] = (Code.DEADLINE_EXCEEDED, "Deadline Exceeded")
NO_TRAILERS: Final[Status] = (Code.INTERNAL, "server closed the stream without sending trailers")
NO_MESSAGE: Final[Status] = (Code.INTERNAL, "the server ended the call with OK and without a message")
TWO_MESSAGES: Final[Status] = (Code.INTERNAL, "the server sent more than one message to a unary call")

# gRPC's "HTTP to gRPC status code mapping", for servers that do not speak gRPC; UNKNOWN for the rest.
_OF_HTTP: Final = {
    400: Code.INTERNAL,
    401: Code.UNAUTHENTICATED,
    403: Code.PERMISSION_DENIED,
    404: Code.UNIMPLEMENTED,
    429: Code.UNAVAILABLE,
    502: Code.UNAVAILABLE,
    503: Code.UNAVAILABLE,
    504: Code.UNAVAILABLE,
}

# Maps reset codes as in "gRPC over HTTP/2", section Errors. All other codes mean INTERNAL.
_OF_RESET: Final[dict[int, Code]] = {
    ErrorCode.REFUSED_STREAM: Code.UNAVAILABLE,
    ErrorCode.CANCEL: Code.CANCELLED,
    ErrorCode.ENHANCE_YOUR_CALM: Code.RESOURCE_EXHAUSTED,
    ErrorCode.INADEQUATE_SECURITY: Code.PERMISSION_DENIED,
    ErrorCode.STREAM_CLOSED: Code.UNKNOWN,
}


def status_of_trailers(headers: Headers) -> Status | None:
    """Return the status in the trailers, or None if they have no grpc-status."""
    code: Code | None = None
    text = ""
    for name, value in headers:
        if name == b"grpc-status":
            code = _CODES.get(int(value), Code.UNKNOWN) if value.isdigit() else Code.UNKNOWN
        elif name == b"grpc-message":
            text = decode_message(value)

    if code is None:
        return None
    if code is Code.OK:
        return code, ""  # like grpc.aio, drop the text of a successful status
    return code, text


def status_of_reset(code: int) -> Status:
    try:
        name = ErrorCode(code).name
    except ValueError:
        name = "unknown"
    status = _OF_RESET.get(code, Code.INTERNAL)
    return status, f"Received RST_STREAM with error code {code} ({name})"


def status_of_closed(event: StreamClosed, *, is_overdue: bool) -> Status:
    """Return the status of a call whose stream was closed without trailers."""
    code, details = status_of_reset(event.error_code) if event.error_code else NO_TRAILERS
    if event.local_error is not None:
        details = str(event.local_error)
        # The library reports oversized headers in the text of its error.
        if "header" in details and "exceeds" in details:
            code = Code.RESOURCE_EXHAUSTED
    # A server may cancel a stream whose deadline has passed before our own timer has fired.
    if code is Code.CANCELLED and is_overdue:
        return DEADLINE_EXCEEDED
    return code, details


def status_of_bad_headers(headers: Headers) -> Status | None:
    """Return the status for invalid response headers, or None if they are those of a gRPC response."""
    fields = dict(headers)
    status = fields.get(b":status", b"")
    if status != b"200":
        http_status = int(status) if status.isdigit() else 0
        return _OF_HTTP.get(http_status, Code.UNKNOWN), f"Received http2 header with status: {http_status}"
    content_type = fields.get(b"content-type", b"")
    if not content_type.startswith(CONTENT_TYPE):
        return Code.UNKNOWN, f"received unexpected content-type {content_type.decode('latin-1')!r}"
    return None
