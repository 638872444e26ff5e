"""Find the method that serves an HTTP/2 request.

    route.update(call_headers, transport, asgi)                    # raises RefusedError
    stream = route.method.open(session, stream_id, route.head)     # a ServerStream, which receives the request's data

A client mostly repeats its headers, and the header decoder then returns the same objects. Each connection therefore
keeps the Route of its latest request, and compares headers by identity to skip work.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Final, final

from kvstore.errors import KvError
from kvstore.rpc.http2.headers import CallHeaders
from kvstore.rpc.server.connection.request_parsing import RequestHead, failure_response, is_grpc, refusal_response
from kvstore.rpc.server.connection.tls_identity import is_tls
from kvstore.rpc.wire.metadata import Headers

_HEADERS_TOO_LARGE: Final[Headers] = ((b":status", b"431"),)


class ServerStream(ABC):
    """The server's handler for one HTTP/2 stream."""

    __slots__ = ()

    @abstractmethod
    def on_data(self, data: bytes, is_last: bool) -> None: ...

    @abstractmethod
    def closed(self) -> None:
        """Called last, when the stream has closed."""

    @abstractmethod
    def stop(self, error: KvError) -> None:
        """Fail the stream. Any incomplete request that it holds must be freed immediately."""

    def drained(self) -> None:  # noqa: B027  # optional
        """Called once after each `ServerSession.watch_queue`, when the stream's queue is empty."""

    def expire(self) -> None:  # noqa: B027  # optional
        """Called when the client's deadline has passed."""


class Method(ABC):
    """The handler of a path."""

    @abstractmethod
    def open(self, session: Any, stream_id: int, request: RequestHead) -> ServerStream | None:
        """Return the handler of a new stream of a ServerSession, or None after refusing the stream."""


class RefusedError(Exception):
    """The headers of a request are not acceptable."""

    def __init__(self, response: Headers) -> None:
        self.response = response


@final
class Route:
    """The method and the parsed headers of a connection's latest request."""

    def __init__(self, find_method: Callable[[bytes], Method], metadata_bytes_max: int) -> None:
        self._find_method = find_method
        self._metadata_bytes_max = metadata_bytes_max
        self.valid_for: CallHeaders | None = None  # a request with these headers needs no `update`
        self.method: Method  # set by `update`
        self.head: RequestHead  # set by `update`

    def update(self, call_headers: CallHeaders, transport: asyncio.Transport | None, asgi: Method | None) -> None:
        """Route a new request. `asgi` serves the requests over TLS that are not gRPC. Raises RefusedError."""
        fields = call_headers.fields  # all headers but the timeout and the idempotency key
        has_new_fields = self.valid_for is None or self.valid_for.fields is not fields
        self.valid_for = None  # only a valid gRPC request is cached

        if has_new_fields:
            if asgi is not None and not is_grpc(fields) and is_tls(transport):
                self._route_to_asgi(asgi, call_headers)
                return
            refusal = refusal_response(fields, self._metadata_bytes_max)
            if refusal is not None:
                raise RefusedError(refusal)
            self.method = self._find_method(fields.by_name[b":path"])

        try:
            self.head = RequestHead(fields, call_headers.timeout, call_headers.key)
        except KvError as error:
            raise RefusedError(failure_response(error)) from None
        self.valid_for = call_headers

    def _route_to_asgi(self, asgi: Method, call_headers: CallHeaders) -> None:
        self.method = asgi
        self.head = RequestHead(call_headers.fields, timeout=None, key=call_headers.key)
        if call_headers.fields.size > self._metadata_bytes_max:
            raise RefusedError(_HEADERS_TOO_LARGE)
