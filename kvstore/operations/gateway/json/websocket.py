"""Serves an RPC over a WebSocket. Incoming messages form the request body, and each response is a text message."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from functools import partial
from typing import final

from kvstore.errors import KvError
from kvstore.operations.gateway.json.body import Disconnected, while_connected
from kvstore.operations.gateway.json.calls import JsonCalls
from kvstore.operations.gateway.json.origin import origin_of
from kvstore.operations.gateway.json.responses import PLAIN, Receive, Scope, Send, error_document, stream_error_document
from kvstore.operations.gateway.json.routes import Route
from kvstore.rpc.server.local import Origin


@final
class WebSocketCall:
    def __init__(self, calls: JsonCalls, receive: Receive, send: Send) -> None:
        self._calls = calls
        self._receive = receive
        self._send = send

    async def serve(self, route: Route | None, scope: Scope) -> None:
        await self._receive()  # the first ASGI event is always websocket.connect
        if route is None:
            await self._send({"type": "websocket.http.response.start", "status": 404, "headers": list(PLAIN)})
            await self._send({"type": "websocket.http.response.body", "body": b"Not Found\n"})
            return

        subprotocol, token = _negotiate(scope.get("subprotocols") or [])
        await self._send({"type": "websocket.accept", "subprotocol": subprotocol})
        try:
            origin = origin_of(scope, token)
            serve = self._stream if route.server_streaming else self._call
            await serve(route, origin)
        except KvError as error:
            await self._send_text(error_document(error))
        except Disconnected:
            return
        await self._send({"type": "websocket.close"})

    async def _call(self, route: Route, origin: Origin) -> None:
        request = await anext(self._chunks(), b"")
        await self._send_text(await self._calls.call_unary(route, request, origin))

    async def _stream(self, route: Route, origin: Origin) -> None:
        chunks: asyncio.Queue[bytes] = asyncio.Queue(maxsize=1)
        await while_connected(self._forward(route, _dequeued(chunks), origin), partial(self._read, chunks))

    async def _forward(self, route: Route, chunks: AsyncIterator[bytes], origin: Origin) -> None:
        requests = self._calls.requests(route, chunks)
        first = await self._calls.next_message(requests)
        try:
            async with aclosing(self._calls.call_stream(route, first, requests, origin)) as responses:
                async for document in responses:
                    await self._send_text(document)
                    del document  # an idle stream must not keep its last response
        except KvError as error:
            await self._send_text(stream_error_document(error))

    async def _read(self, chunks: asyncio.Queue[bytes]) -> None:
        """Queue incoming messages until the client disconnects."""
        with suppress(Disconnected):
            async for chunk in self._chunks():
                await chunks.put(chunk)

    async def _chunks(self) -> AsyncGenerator[bytes]:
        while True:
            message = await self._receive()
            if message["type"] == "websocket.disconnect":
                raise Disconnected
            text = message.get("text")
            if text is not None:
                yield text.encode()
            else:
                yield message.get("bytes") or b""

    async def _send_text(self, document: bytes) -> None:
        await self._send({"type": "websocket.send", "text": document.decode()})


def _negotiate(offered: list[str]) -> tuple[str | None, str]:
    """Return the subprotocol and the token. A browser cannot set headers, so it offers "Bearer" and then its token."""
    match offered:
        case ["Bearer", token, *_]:
            return "Bearer", token
        case ["Bearer"]:
            return "Bearer", ""
        case _:
            return None, ""


async def _dequeued(chunks: asyncio.Queue[bytes]) -> AsyncIterator[bytes]:
    while True:
        yield await chunks.get()
