"""The statuses, headers and error bodies of the JSON gateway.

The body of an error has the fields of etcd 3.5 (`error` and `message`) and of 3.6 (`code` and `details`).
"""

import json
import math
from collections.abc import Mapping, MutableMapping
from http import HTTPStatus
from typing import Any, Final

from kvstore.errors import Code, KvError, Reason, reason_of, retry_after
from kvstore.rpc.server.base import CONNECTION_CLOSE

# The arguments of an ASGI application.
Scope = MutableMapping[str, Any]
Receive = Any
Send = Any

HTTP_STATUS: Final = {
    Code.OK: 200,
    Code.CANCELLED: 499,
    Code.UNKNOWN: 500,
    Code.INVALID_ARGUMENT: 400,
    Code.DEADLINE_EXCEEDED: 504,
    Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409,
    Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.FAILED_PRECONDITION: 400,
    Code.ABORTED: 409,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.INTERNAL: 500,
    Code.UNAVAILABLE: 503,
    Code.DATA_LOSS: 500,
    Code.UNAUTHENTICATED: 401,
}

JSON: Final = (b"content-type", b"application/json")
FROM_GRPC: Final = (b"grpc-metadata-content-type", b"application/grpc")  # etcd adds it to every response from a handler
PLAIN: Final = ((b"content-type", b"text/plain; charset=utf-8"), (b"x-content-type-options", b"nosniff"))


def retry_headers(error: KvError) -> list[tuple[bytes, bytes]]:
    if reason_of(error.message) == Reason.DIVERTED:
        return [CONNECTION_CLOSE]  # a TCP load balancer chooses a member only for a new connection
    seconds = retry_after(error.message)
    if seconds is None:
        return []
    return [(b"retry-after", b"%d" % math.ceil(seconds))]


def error_document(error: KvError) -> bytes:
    return _json({"error": error.message, "code": int(error.code), "message": error.message, "details": []})


def stream_error_document(error: KvError) -> bytes:
    status = HTTP_STATUS[error.code]
    phrase = "Client Closed Request" if status == 499 else HTTPStatus(status).phrase
    fields = {
        "grpc_code": int(error.code),
        "http_code": status,
        "message": error.message,
        "http_status": phrase,
        "code": int(error.code),
        "details": [],
    }
    return _json({"error": fields})


def _json(value: Mapping[str, Any]) -> bytes:
    # An error may quote a request with a lone surrogate, which JSON allows but UTF-8 cannot encode.
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode(errors="replace")


async def refuse(scope: Scope, send: Send, status: int, text: str) -> None:
    """Reject an HTTP request or the handshake of a WebSocket, in plain text."""
    prefix = "websocket." if scope["type"] == "websocket" else ""
    body = f"{text}\n".encode("latin-1", "replace")
    headers = [*PLAIN, (b"content-length", str(len(body)).encode())]
    await send({"type": f"{prefix}http.response.start", "status": status, "headers": headers})
    await send({"type": f"{prefix}http.response.body", "body": body})


async def respond(send: Send, status: int, body: bytes, *extra_headers: tuple[bytes, bytes]) -> None:
    headers = [JSON, *extra_headers, (b"content-length", str(len(body)).encode())]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})
