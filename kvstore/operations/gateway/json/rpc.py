"""The JSON gateway: RPCs by POST, or by WebSocket for streams.

    POST /v3/kv/put {"key": ...}   ->  200 {"header": ...}                  one response
    POST /v3/watch  {...} {...}    ->  200 {"result": ...} ...             a stream: one object per line, unbuffered
    GET  /v3/watch  (WebSocket)    ->  the same, one text message per line; a token in the subprotocol "Bearer, TOKEN"

The requests go to the same handlers as those of gRPC clients (kvstore/rpc/server/local.py). The gateway reads
the headers Authorization (a token), Idempotency-Key, Grpc-Timeout, and Grpc-Metadata-NAME for gRPC metadata.
"""

from contextlib import aclosing
from functools import partial
from typing import final

from kvstore.errors import KvError, Reason, reason_of
from kvstore.operations.gateway.json.body import Body, Disconnected, while_connected
from kvstore.operations.gateway.json.calls import JsonCalls
from kvstore.operations.gateway.json.mapping import response_headers
from kvstore.operations.gateway.json.memory import Dropped, send_counted
from kvstore.operations.gateway.json.origin import origin_of
from kvstore.operations.gateway.json.responses import (
    FROM_GRPC,
    HTTP_STATUS,
    JSON,
    Receive,
    Scope,
    Send,
    error_document,
    refuse,
    respond,
    retry_headers,
    stream_error_document,
)
from kvstore.operations.gateway.json.routes import ROUTES, Route
from kvstore.operations.gateway.json.websocket import WebSocketCall
from kvstore.rpc.server.base import HANG_UP
from kvstore.rpc.server.http1.writing import WRITE_CHUNK
from kvstore.rpc.server.local import LocalMethods
from kvstore.store.state.checks import ALL_OPS_MAX


@final
class Gateway:
    """An ASGI application for /v3/."""

    def __init__(self, methods: LocalMethods, message_bytes_max: int, ops_max: int = ALL_OPS_MAX) -> None:
        """The limits on a request's size and on a transaction's operations are the same as for gRPC."""
        self._calls = JsonCalls(methods, message_bytes_max, ops_max)
        self._budget = methods.counts.responses
        self._uploads = methods.counts.uploads

    def close_streams(self) -> None:
        self._calls.close_streams()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        write_chunk = None
        if scope.get("http_version") == "1.1":  # only HTTP/1.1 has chunks, and a proxy such as nginx may speak HTTP/1.0
            write_chunk = scope.get("state", {}).get(WRITE_CHUNK)
        try:
            await self._serve(scope, receive, partial(send_counted, self._budget, send, write_chunk))
        except Dropped as error:  # the response stays incomplete, so the HTTP server closes the connection
            _free_frames(error)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        route = ROUTES.get(scope["path"])
        if scope["type"] == "websocket":
            await WebSocketCall(self._calls, receive, send).serve(route, scope)
        elif route is None:
            await refuse(scope, send, 404, "Not Found")
        elif scope["method"] != "POST":
            await refuse(scope, send, 405, "Method Not Allowed")
        else:
            await self._post(route, scope, receive, send)

    async def _post(self, route: Route, scope: Scope, receive: Receive, send: Send) -> None:
        response_headers.set({})  # parsing the request may add a warning about an unknown field
        body = Body(receive, self._calls.document_bytes_max)
        try:
            serve = self._stream if route.server_streaming else self._call
            await while_connected(serve(route, body, scope, send), body.disconnect)
        except KvError as error:
            _free_frames(error)
            if _needs_hang_up(error, scope):
                scope["state"][HANG_UP]()
            else:
                await respond(send, HTTP_STATUS[error.code], error_document(error), *retry_headers(error))
        except Disconnected:
            pass

    async def _call(self, route: Route, body: Body, scope: Scope, send: Send) -> None:
        origin = origin_of(scope)
        document = await self._calls.call_unary(route, await body.whole(self._uploads), origin)
        await respond(send, 200, document, FROM_GRPC, *response_headers.get().items())

    async def _stream(self, route: Route, body: Body, scope: Scope, send: Send) -> None:
        """Send each response of a streaming RPC as one line of the body.

        An error is sent as the last line. If it occurs before the first response, it also sets the HTTP status.
        """
        origin = origin_of(scope)
        requests = self._calls.requests(route, body.chunks())
        # An invalid first request raises here, and gets the error response of a unary call.
        first = await self._calls.next_message(requests)
        has_begun = False
        try:
            async with aclosing(self._calls.call_stream(route, first, requests, origin)) as responses:
                async for document in responses:
                    if not has_begun:
                        has_begun = True
                        headers = [JSON, FROM_GRPC, *response_headers.get().items()]
                        await send({"type": "http.response.start", "status": 200, "headers": headers})
                    line = document + b"\n"
                    # Free the document before the send, which may take long. `line` holds a copy of it.
                    del document
                    await send({"type": "http.response.body", "body": line, "more_body": True})
                    del line  # an idle stream must not keep its last response, which no budget counts
        except KvError as error:
            if not has_begun and _needs_hang_up(error, scope):
                raise
            last_line = stream_error_document(error)
            status = HTTP_STATUS[error.code]
            headers = [JSON, *retry_headers(error)]
        else:
            last_line = b""
            status = 200
            headers = [JSON]

        if not has_begun:
            await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": last_line})


def _needs_hang_up(error: KvError, scope: Scope) -> bool:
    """Patroni 3.2 asks the same member again after any response, and moves only after a broken connection."""
    user_agent: bytes = dict(scope["headers"]).get(b"user-agent", b"")
    return reason_of(error.message) == Reason.DIVERTED and user_agent.startswith(b"Patroni/")


def _free_frames(error: BaseException | None) -> None:
    """Drop the tracebacks. Their reference cycles would keep a large response alive until the next GC run."""
    while error is not None:
        error.__traceback__ = None
        error = error.__context__
