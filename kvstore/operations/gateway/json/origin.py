"""Describes the sender of an HTTP request as gRPC would: by metadata, an address and a timeout."""

from typing import Final

from kvstore.common.idempotency import BAD_KEY, IDEMPOTENCY_KEY
from kvstore.common.reserved import FORWARDED_FOR
from kvstore.errors import Code, KvError
from kvstore.operations.gateway.json.responses import Scope
from kvstore.rpc.server.local import GATEWAY_ACCEPT, Origin
from kvstore.rpc.wire.metadata import decode_timeout

METADATA_PREFIX: Final = "grpc-metadata-"
TRACE_HEADERS: Final = ("traceparent", "tracestate")  # W3C Trace Context; gRPC metadata has the same names


def origin_of(scope: Scope, token: str = "") -> Origin:
    """Return the caller's address, metadata and timeout in the form of a gRPC call. Raises KvError.

    `token` comes from a WebSocket's subprotocol. If it is empty, the Authorization header is used.
    """
    headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in scope["headers"]}
    metadata = _metadata(headers, token)
    timeout = headers.get("grpc-timeout")
    seconds = None if timeout is None else _seconds(timeout)
    return Origin(metadata, peer_of(scope), seconds)


def peer_of(scope: Scope) -> str:
    """Return the client's address in the form "ipv4:127.0.0.1:5000", or "" if it is unknown."""
    client = scope.get("client")
    if not client:
        server = scope.get("server")  # a Unix socket has a path and no port
        return "unix:" if server and server[1] is None else ""
    host, port = client
    family = "ipv6" if ":" in host else "ipv4"
    return f"{family}:{host}:{port}"


def _metadata(headers: dict[str, str], token: str) -> dict[str, str | bytes]:
    metadata: dict[str, str | bytes] = {}
    for name, text in headers.items():
        if name.startswith(METADATA_PREFIX):
            metadata[name.removeprefix(METADATA_PREFIX)] = text

    token = token or headers.get("authorization", "").removeprefix("Bearer ")
    if token:
        metadata["authorization"] = metadata["token"] = token
    metadata[GATEWAY_ACCEPT] = headers.get("accept", "")  # marks the call as one from the JSON gateway
    for name in (*TRACE_HEADERS, IDEMPOTENCY_KEY, FORWARDED_FOR):
        if name in headers:
            metadata[name] = headers[name]

    if metadata.get(IDEMPOTENCY_KEY) == "":  # ignoring an empty key would let retries apply twice
        raise BAD_KEY.fresh()
    return metadata


def _seconds(timeout: str) -> float:
    try:
        return decode_timeout(timeout.encode())
    except KvError:
        raise KvError(Code.INVALID_ARGUMENT, f"invalid grpc-timeout: {timeout[:40]}") from None
