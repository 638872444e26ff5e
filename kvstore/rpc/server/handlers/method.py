"""Run grpc.aio-style handlers on the native server, with one task per call.

    async def Status(request, context): return response      # one response
    async def Snapshot(request, context): yield response     # a stream of responses

The task reads the request from the call's HandlerStream, calls the handler, and sends its responses and its status.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator
from contextlib import aclosing, nullcontext
from typing import Any, final

import grpc
import grpc.aio
import structlog

from kvstore.errors import Code, KvError
from kvstore.rpc.server.connection.request_parsing import RequestHead
from kvstore.rpc.server.connection.routing import Method, ServerStream
from kvstore.rpc.server.generated_method import behaviour_of
from kvstore.rpc.server.handlers.context import ServicerContext
from kvstore.rpc.server.handlers.stream import HandlerStream
from kvstore.rpc.server.session import ServerSession

log = structlog.get_logger(__name__)


@final
class HandlerMethod(Method):
    """A method that a `grpc.RpcMethodHandler` serves. `bytes_max` limits the size of a request message."""

    def __init__(self, handler: Any, bytes_max: int, path: str) -> None:
        self.handler = handler
        self.bytes_max = bytes_max
        self.path = path
        self.is_stream = handler.request_streaming or handler.response_streaming
        self.behaviour = behaviour_of(handler)  # grpc's term for the function that serves the call

    def open(self, session: ServerSession, stream_id: int, request: RequestHead) -> ServerStream:
        if self.is_stream:
            session.calls_begun.streaming += 1
        return HandlerStream(
            session, stream_id, request, handler=self.handler, message_bytes_max=self.bytes_max, serve=self._serve
        )

    async def _serve(self, stream: HandlerStream) -> None:
        """Run the handler, and finish the call with a status however the handler ends."""
        # To avoid a reference cycle, only the task holds the context. Cycles are freed by the garbage collector, which
        # blocks the event loop for 20 to 50 ms.
        context = ServicerContext(stream)
        try:
            await self._call_handler(stream, context)
            stream.finish(context.error(), context.trailers)
        except grpc.aio.AbortError:  # the handler has called `context.abort`
            stream.finish(context.error(), context.trailers)
        except asyncio.CancelledError:
            if not stream.is_closed and not stream.is_ended:
                stream.finish(KvError(Code.CANCELLED, "the call was cancelled by its handler"))
            raise
        except KvError as error:
            stream.finish(error, context.trailers)
        except Exception as error:  # a bug in a handler must not leave its caller waiting
            if stream.is_ended:
                return
            log.exception("handler failed", method=self.path)
            status = context.error()
            code = Code.UNKNOWN if status is None else status.code
            stream.finish(KvError(code, f"Unexpected {type(error)}: {error}"), context.trailers)

    async def _call_handler(self, stream: HandlerStream, context: ServicerContext) -> None:
        """Call the handler, and send what it returns or yields."""
        handler = self.handler
        request: Any = stream.inbox.read_all() if handler.request_streaming else await stream.inbox.read()
        result = self.behaviour(request, context)
        if handler.response_streaming:
            if inspect.isasyncgen(result) or isinstance(result, AsyncIterator):
                await self._send_all(context, result)
            else:  # the handler uses context.write
                await result
            if context.error() is None:
                stream.send_headers()
            return

        if inspect.isawaitable(result):
            result = await result
        if context.error() is None:
            stream.send(result)

    async def _send_all(self, context: ServicerContext, responses: Any) -> None:
        closing = aclosing(responses) if hasattr(responses, "aclose") else nullcontext()
        async with closing:
            async for response in responses:
                await context.write(response)
