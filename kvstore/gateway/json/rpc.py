"""The JSON gateway: RPCs by POST, or by WebSocket for streams.

    POST /v3/kv/put {"key": ...}   ->  200 {"header": ...}                  one response
    POST /v3/watch  {...} {...}    ->  200 {"result": ...} ...             a stream: one object per line, unbuffered
    GET  /v3/watch  (WebSocket)    ->  the same, one text message per line; a token in the subprotocol "Bearer, TOKEN"

The requests go to the same handlers as those of gRPC clients (kvstore/rpc/server/local.py). The gateway reads
the headers Authorization (a token), Idempotency-Key, Grpc-Timeout, and Grpc-Metadata-NAME for gRPC metadata.

The body of an error has the fields of etcd 3.5 (`error` and `message`) and of 3.6 (`code` and `details`).
"""

import asyncio
import json
import math
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Mapping, MutableMapping
from contextlib import aclosing, suppress
from functools import partial
from http import HTTPStatus
from typing import Any, Final, final

from kvstore.common.idempotency import BAD_KEY, IDEMPOTENCY_KEY
from kvstore.common.memory_budget import ResponseBudget
from kvstore.common.reserved import FORWARDED_FOR
from kvstore.errors import STOPPED, UPLOAD_DROPPED, Code, KvError, retry_after
from kvstore.gateway.json.documents import Documents
from kvstore.gateway.json.mapping import MappingError, message_of, response_headers
from kvstore.gateway.json.memory import Converter, Dropped, next_chunk, send_counted
from kvstore.gateway.json.routes import ROUTES, Route
from kvstore.rpc.server.http1 import WRITE_CHUNK
from kvstore.rpc.server.local import GATEWAY_ACCEPT, LocalMethods, Origin
from kvstore.rpc.wire.framing import PART_BYTES, too_large
from kvstore.rpc.wire.metadata import decode_timeout

Scope = MutableMapping[str, Any]
Receive = Any
Send = Any

# A body may be this many times the message limit. Base64 adds a third, and escapes and spaces add more.
BODY_FACTOR: Final = 2
METADATA_PREFIX: Final = "grpc-metadata-"
TRACE_HEADERS: Final = ("traceparent", "tracestate")  # W3C Trace Context; gRPC metadata has the same names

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


class _Disconnected(Exception):
    """The client has closed the connection."""


@final
class Gateway:
    """An ASGI application for /v3/."""

    def __init__(self, methods: LocalMethods, message_bytes_max: int) -> None:
        """message_bytes_max: the size limit for a request, the same as for gRPC."""
        self._methods = methods
        self._message_bytes_max = message_bytes_max
        self._budget = methods.counts.responses
        self._uploads = methods.counts.uploads
        self._converter = Converter(self._budget)
        self._waits: set[asyncio.Timeout] = set()  # of the streams that are waiting for a message
        self._is_stopping = False

    def close_streams(self) -> None:
        """Fail all streams with STOPPED, as etcd does when it stops. A line that is being sent is finished first."""
        self._is_stopping = True
        while self._waits:
            self._waits.pop().reschedule(0)

    async def next_message(self, messages: AsyncIterator[bytes]) -> bytes | None:
        """Return the next message, or None at the end. Raises KvError, also when the member stops."""
        if not self._is_stopping:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as wait:
                    self._waits.add(wait)
                    try:
                        return await anext(messages, None)
                    finally:
                        self._waits.discard(wait)
        raise STOPPED.fresh()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        # Only HTTP/1.1 has chunks. A proxy such as nginx may speak HTTP/1.0.
        write_chunk = scope.get("state", {}).get(WRITE_CHUNK) if scope.get("http_version") == "1.1" else None
        try:
            await self._serve(scope, receive, partial(send_counted, self._budget, send, write_chunk))
        except Dropped as error:  # the response stays incomplete, so the HTTP server closes the connection
            _free_frames(error)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        route = ROUTES.get(scope["path"])
        if scope["type"] == "websocket":
            await _WebSocket(self, receive, send).serve(route, scope)
        elif route is None:
            await refuse(scope, send, 404, "Not Found")
        elif scope["method"] != "POST":
            await refuse(scope, send, 405, "Method Not Allowed")
        else:
            await self._post(route, scope, receive, send)

    async def _post(self, route: Route, scope: Scope, receive: Receive, send: Send) -> None:
        response_headers.set({})
        body = _Body(receive, BODY_FACTOR * self._message_bytes_max)
        try:
            origin = origin_of(scope)
            serve = self._stream if route.server_streaming else self._call
            await _while_connected(serve(route, body, origin, send), body.disconnect())
        except KvError as error:
            _free_frames(error)
            await _respond(send, HTTP_STATUS[error.code], error_document(error), *_retry_headers(error))
        except _Disconnected:
            pass

    async def _call(self, route: Route, body: "_Body", origin: Origin, send: Send) -> None:
        document = await self.call_unary(route, await body.whole(self._uploads), origin)
        await _respond(send, 200, document, FROM_GRPC, *response_headers.get().items())

    async def _stream(self, route: Route, body: "_Body", origin: Origin, send: Send) -> None:
        requests = self.requests(route, body.chunks())
        first = await self.next_message(requests)
        has_begun = False
        try:
            async with aclosing(self.call_stream(route, first, requests, origin)) as responses:
                async for document in responses:
                    if not has_begun:
                        has_begun = True
                        headers = [JSON, FROM_GRPC, *response_headers.get().items()]
                        await send({"type": "http.response.start", "status": 200, "headers": headers})
                    line = document + b"\n"
                    del document
                    await send({"type": "http.response.body", "body": line, "more_body": True})
                    del line  # an idle stream must not keep its last response, which no budget counts
        except KvError as error:
            last, status, more = stream_error_document(error), HTTP_STATUS[error.code], _retry_headers(error)
        else:
            last = b""
            status = 200
            more = []
        if not has_begun:
            await send({"type": "http.response.start", "status": status, "headers": [JSON, *more]})
        await send({"type": "http.response.body", "body": last})

    # RPC calls that POST and WebSocket share.

    async def call_unary(self, route: Route, document: bytes, origin: Origin) -> bytes:
        """Call a unary RPC and return its response as JSON. Raises KvError."""
        encoded = await self._encoded(route, document)
        return await self._converter.document(route.response, await self._methods.call(route.method, encoded, origin))

    async def call_stream(
        self, route: Route, first: bytes | None, requests: AsyncIterator[bytes], origin: Origin
    ) -> AsyncGenerator[bytes, None]:
        """Call a streaming RPC and yield each response as a line of JSON, without the newline. Raises KvError."""
        async with aclosing(self._methods.stream(route.method, _joined(first, requests), origin)) as responses:
            while (encoded := await self.next_message(responses)) is not None:
                yield await self._converter.document(route.response, encoded, "result")
                del encoded  # an idle stream must not keep its last response

    async def requests(self, route: Route, chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
        """Yield the encoded requests of a stream. For an RPC with a single request, an empty body is an empty request.

        Raises KvError if a request is invalid. On etcd's routes, only the first one does so, and a later one closes the
        input, as in etcd.
        """
        documents = Documents(BODY_FACTOR * self._message_bytes_max)
        count = 0
        try:
            while (
                chunk := await next_chunk(chunks, self._uploads, documents.held_bytes, documents.discard)
            ) is not None:
                for document in documents.feed(chunk):
                    yield await self._encoded(route, document)
                    count += 1
                    if not route.client_streaming:
                        return
            rest = documents.rest()
            if rest or not (route.client_streaming or count):
                yield await self._encoded(route, rest)
        except KvError as error:
            if count and error != UPLOAD_DROPPED and route.method.startswith("/etcdserverpb."):
                return
            if route.client_streaming and error.code == Code.INVALID_ARGUMENT:
                raise KvError(Code.UNKNOWN, error.message) from None  # the code that etcd sends
            raise

    async def _encoded(self, route: Route, document: bytes) -> bytes:
        try:
            message = await message_of(route.request, document)
        except MappingError as error:
            raise KvError(Code.INVALID_ARGUMENT, str(error)) from None
        encoded = message.SerializeToString()
        if len(encoded) > self._message_bytes_max:
            raise too_large(len(encoded), self._message_bytes_max)
        return encoded


def _free_frames(error: BaseException | None) -> None:
    """Drop the tracebacks. Their reference cycles would keep a large response alive until the next GC run."""
    while error is not None:
        error.__traceback__ = None
        error = error.__context__


async def _joined(first: bytes | None, others: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    if first is not None:
        yield first
        async for other in others:
            yield other


@final
class _Body:
    """Reads the body of a request and detects when the client disconnects."""

    def __init__(self, receive: Receive, bytes_max: int) -> None:
        self._receive = receive
        self._bytes_max = bytes_max
        self._at_end = asyncio.Event()
        self._is_gone = False

    async def chunks(self) -> AsyncGenerator[bytes, None]:
        """Yield chunks until the body is complete or the client disconnects."""
        while not self._at_end.is_set():
            message = await self._receive()
            if message["type"] == "http.disconnect":
                self._is_gone = True
                self._at_end.set()
                return
            if not message.get("more_body"):
                self._at_end.set()
            yield message.get("body", b"")

    async def whole(self, uploads: ResponseBudget) -> bytes:
        """Return the whole body. Raises KvError or _Disconnected."""
        parts: list[bytes] = []
        size = 0
        held = 0
        chunks = self.chunks()
        while (chunk := await next_chunk(chunks, uploads, held, parts.clear)) is not None:
            parts.append(chunk)
            size += len(chunk)
            held = 0 if self._at_end.is_set() else size + PART_BYTES * len(parts)
            if size > self._bytes_max:
                raise too_large(size, self._bytes_max)
        if self._is_gone:
            raise _Disconnected
        return b"".join(parts)

    async def disconnect(self) -> None:
        """Wait until the client disconnects. Wait for the body to be read first, so as not to consume any of it."""
        await self._at_end.wait()
        while not self._is_gone and (await self._receive())["type"] != "http.disconnect":
            pass


async def _while_connected(work: Coroutine[Any, Any, None], gone: Coroutine[Any, Any, None]) -> None:
    """Run `work`, and cancel it if `gone` returns first, which means that the client has closed the connection."""
    tasks = [asyncio.create_task(work), asyncio.create_task(gone)]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if not tasks[0].done():
            raise _Disconnected
        await tasks[0]
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@final
class _WebSocket:
    """Serves an RPC over a WebSocket. Incoming messages form the request body; each response is a text message."""

    def __init__(self, gateway: Gateway, receive: Receive, send: Send) -> None:
        self._gateway = gateway
        self._receive = receive
        self._send = send

    async def serve(self, route: Route | None, scope: Scope) -> None:
        await self._receive()  # websocket.connect
        if route is None:
            await self._send({"type": "websocket.http.response.start", "status": 404, "headers": list(PLAIN)})
            await self._send({"type": "websocket.http.response.body", "body": b"Not Found\n"})
            return
        offered = scope.get("subprotocols") or []
        chosen = "Bearer" if offered[:1] == ["Bearer"] else None
        await self._send({"type": "websocket.accept", "subprotocol": chosen})
        token = offered[1] if chosen is not None and len(offered) > 1 else ""
        try:
            origin = origin_of(scope, token)
            serve = self._stream if route.server_streaming else self._call
            await serve(route, origin)
        except KvError as error:
            await self._send_text(error_document(error))
        except _Disconnected:
            return
        await self._send({"type": "websocket.close"})

    async def _call(self, route: Route, origin: Origin) -> None:
        await self._send_text(await self._gateway.call_unary(route, await anext(self._chunks(), b""), origin))

    async def _stream(self, route: Route, origin: Origin) -> None:
        chunks: asyncio.Queue[bytes] = asyncio.Queue(maxsize=1)
        await _while_connected(self._forward(route, _taken(chunks), origin), self._read(chunks))

    async def _forward(self, route: Route, chunks: AsyncIterator[bytes], origin: Origin) -> None:
        requests = self._gateway.requests(route, chunks)
        first = await self._gateway.next_message(requests)
        try:
            async with aclosing(self._gateway.call_stream(route, first, requests, origin)) as responses:
                async for document in responses:
                    await self._send_text(document)
                    del document  # an idle stream must not keep its last response
        except KvError as error:
            await self._send_text(stream_error_document(error))

    async def _read(self, chunks: "asyncio.Queue[bytes]") -> None:
        """Queue incoming messages until the client disconnects."""
        with suppress(_Disconnected):
            async for chunk in self._chunks():
                await chunks.put(chunk)

    async def _chunks(self) -> AsyncGenerator[bytes, None]:
        while True:
            message = await self._receive()
            if message["type"] == "websocket.disconnect":
                raise _Disconnected
            text = message.get("text")
            yield text.encode() if text is not None else message.get("bytes") or b""

    async def _send_text(self, document: bytes) -> None:
        await self._send({"type": "websocket.send", "text": document.decode()})


async def _taken(chunks: "asyncio.Queue[bytes]") -> AsyncIterator[bytes]:
    while True:
        yield await chunks.get()


def origin_of(scope: Scope, token: str = "") -> Origin:
    """Return the caller's address, metadata and timeout in the form of a gRPC call. Raises KvError."""
    headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in scope["headers"]}
    metadata: dict[str, str | bytes] = {
        name.removeprefix(METADATA_PREFIX): text for name, text in headers.items() if name.startswith(METADATA_PREFIX)
    }
    token = token or headers.get("authorization", "").removeprefix("Bearer ")
    if token:
        metadata["authorization"] = metadata["token"] = token
    metadata[GATEWAY_ACCEPT] = headers.get("accept", "")
    metadata |= {name: headers[name] for name in (*TRACE_HEADERS, IDEMPOTENCY_KEY, FORWARDED_FOR) if name in headers}
    if metadata.get(IDEMPOTENCY_KEY) == "":  # ignoring an empty key would let retries apply twice
        raise BAD_KEY.fresh()
    client = scope.get("client")
    timeout = headers.get("grpc-timeout")
    return Origin(
        metadata,
        f"{'ipv6' if ':' in client[0] else 'ipv4'}:{client[0]}:{client[1]}" if client else "",
        None if timeout is None else _seconds(timeout),
    )


def _seconds(timeout: str) -> float:
    try:
        return decode_timeout(timeout.encode())
    except KvError:
        raise KvError(Code.INVALID_ARGUMENT, f"invalid grpc-timeout: {timeout[:40]}") from None


def _retry_headers(error: KvError) -> list[tuple[bytes, bytes]]:
    seconds = retry_after(error.message)
    return [] if seconds is None else [(b"retry-after", b"%d" % math.ceil(seconds))]


def error_document(error: KvError) -> bytes:
    return _json({"error": error.message, "code": int(error.code), "message": error.message, "details": []})


def stream_error_document(error: KvError) -> bytes:
    status = HTTP_STATUS[error.code]
    phrase = "Client Closed Request" if status == 499 else HTTPStatus(status).phrase
    fields = {"grpc_code": int(error.code), "http_code": status, "message": error.message, "http_status": phrase}
    return _json({"error": {**fields, "code": int(error.code), "details": []}})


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


async def _respond(send: Send, status: int, body: bytes, *more: tuple[bytes, bytes]) -> None:
    headers = [JSON, *more, (b"content-length", str(len(body)).encode())]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})
