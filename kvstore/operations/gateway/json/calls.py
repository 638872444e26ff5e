"""Calls RPCs with requests and responses in JSON. POST requests and WebSockets share this code."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Any, Final, final

from kvstore.errors import STOPPED, UPLOAD_DROPPED, Code, KvError
from kvstore.operations.gateway.json.documents import Documents
from kvstore.operations.gateway.json.mapping import MappingError, message_of
from kvstore.operations.gateway.json.memory import Converter, next_chunk
from kvstore.operations.gateway.json.routes import Route
from kvstore.rpc.server.local import LocalMethods, Origin
from kvstore.rpc.wire.framing import too_large

# A body may be this many times the message limit. Base64 adds a third, and escapes and spaces add more.
BODY_FACTOR: Final = 2


@final
class JsonCalls:
    def __init__(self, methods: LocalMethods, message_bytes_max: int, ops_max: int) -> None:
        self.document_bytes_max = BODY_FACTOR * message_bytes_max
        self._methods = methods
        self._message_bytes_max = message_bytes_max
        self._ops_max = ops_max
        self._uploads = methods.counts.uploads
        self._converter = Converter(methods.counts.responses)
        self._waiting: set[asyncio.Task[Any]] = set()  # the tasks of the streams that wait for their next message
        self._is_stopping = False

    def close_streams(self) -> None:
        """Fail all streams with STOPPED, as etcd does when it stops. A line that is being sent is finished first."""
        self._is_stopping = True
        while self._waiting:
            self._waiting.pop().cancel()

    async def next_message(self, messages: AsyncIterator[bytes]) -> bytes | None:
        """Return the next message, or None at the end. Raises KvError, also when the member stops."""
        if self._is_stopping:
            raise STOPPED.fresh()

        task = asyncio.current_task()
        assert task is not None
        self._waiting.add(task)
        try:
            return await anext(messages, None)
        except asyncio.CancelledError:
            if task not in self._waiting and not task.uncancel():  # only `close_streams` has cancelled it
                raise STOPPED.fresh() from None
            raise
        finally:
            self._waiting.discard(task)

    async def call_unary(self, route: Route, document: bytes, origin: Origin) -> bytes:
        """Call a unary RPC and return its response as JSON. Raises KvError."""
        request = await self._encode_request(route, document)
        response = await self._methods.call(route.method, request, origin)
        return await self._converter.document(route.response, response)

    async def call_stream(
        self, route: Route, first: bytes | None, requests: AsyncIterator[bytes], origin: Origin
    ) -> AsyncGenerator[bytes]:
        """Call a streaming RPC and yield each response as a line of JSON, without the newline. Raises KvError.

        `first` is the request that the caller has already taken from `requests`, or None if there was none.
        """
        async with aclosing(self._methods.stream(route.method, _prepend(first, requests), origin)) as responses:
            while (encoded := await self.next_message(responses)) is not None:
                yield await self._converter.document(route.response, encoded, envelope="result", is_reserved=True)
                del encoded  # an idle stream must not keep its last response

    async def requests(self, route: Route, chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
        """Yield the encoded requests of a stream. For an RPC with a single request, an empty body is an empty request.

        Raises KvError if a request is invalid.
        """
        documents = Documents(self.document_bytes_max)
        is_first = True
        try:
            while True:
                chunk = await next_chunk(chunks, self._uploads, documents.buffered_bytes, documents.discard)
                if chunk is None:
                    break
                for document in documents.feed(chunk):
                    yield await self._encode_request(route, document)
                    is_first = False
                    if not route.client_streaming:
                        return

            rest = documents.rest()
            if rest or not route.client_streaming:
                yield await self._encode_request(route, rest)
        except KvError as error:
            if not is_first and _only_closes_input(route, error):
                return
            if route.client_streaming and error.code == Code.INVALID_ARGUMENT:
                raise KvError(Code.UNKNOWN, error.message) from None  # the code that etcd sends
            raise

    async def _encode_request(self, route: Route, document: bytes) -> bytes:
        try:
            message = await message_of(route.request, document, is_strict=route.is_own, ops_max=self._ops_max)
        except MappingError as error:
            raise KvError(Code.INVALID_ARGUMENT, str(error)) from None
        encoded = message.SerializeToString()
        if len(encoded) > self._message_bytes_max:
            raise too_large(len(encoded), self._message_bytes_max)
        return encoded


def _only_closes_input(route: Route, error: KvError) -> bool:
    """Whether the responses of an open stream continue after an invalid request, as they do on etcd's own routes."""
    return route.method.startswith("/etcdserverpb.") and error != UPLOAD_DROPPED


async def _prepend(first: bytes | None, others: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    if first is not None:
        yield first
        async for other in others:
            yield other
