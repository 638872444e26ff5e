"""The `context` that the native server passes to a handler such as `async def Status(self, request, context)`.

It has a subset of the methods of grpc.aio's ServicerContext, so that a handler runs unchanged on either server.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NoReturn, final

import grpc
import grpc.aio

from kvstore.errors import Code, KvError
from kvstore.rpc.server.connection.request_parsing import NO_TIMEOUT
from kvstore.rpc.server.connection.tls_identity import auth_context
from kvstore.rpc.server.handlers.stream import HandlerStream
from kvstore.rpc.wire import metadata
from kvstore.rpc.wire.metadata import Headers


@final
class ServicerContext:
    """A handler's view of its call. It holds the status and the trailers that the handler sets."""

    def __init__(self, stream: HandlerStream) -> None:
        self.trailers: Headers = ()
        self._stream = stream
        self._code: Any = None  # a grpc.StatusCode, or whatever `set_code` was given
        self._details = ""
        self._is_aborted = False

    def offer_to(self, consumer: Callable[[bytes], bool]) -> None:
        """Pass each message directly to `consumer`, so that no task has to wake up. grpc.aio lacks this.

        If `consumer` returns False, the handler reads the message as usual.
        """
        self._stream.inbox.consumer = consumer

    def slow_down(self) -> None:
        """Read the connection slowly for a while, because its client floods the server. grpc.aio lacks this."""
        self._stream.session.slow_down()

    def hang_up(self) -> None:
        """Close the connection once its open calls have finished. grpc.aio lacks this."""
        self._stream.session.drain()

    # About the call

    def invocation_metadata(self) -> metadata.Metadata:
        return metadata.decode(self._stream.head.headers)

    def peer(self) -> str:
        return self._stream.session.peer

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        return auth_context(self._stream.session.transport)

    def time_remaining(self) -> float | None:
        deadline = self._stream.deadline
        if deadline == NO_TIMEOUT:
            return None
        return max(0.0, deadline - asyncio.get_running_loop().time())

    # Messages

    async def write(self, message: Any) -> None:
        self._check_active()
        await self._stream.write(message)

    # Status and metadata

    async def send_initial_metadata(self, initial_metadata: Any) -> None:
        self._check_active()
        if self._stream.has_sent_headers:
            raise grpc.aio.UsageError("Send initial metadata failed: already sent")
        self._stream.send_headers(metadata.encode(initial_metadata))

    def set_trailing_metadata(self, trailing_metadata: Any) -> None:
        self.trailers = metadata.encode(trailing_metadata)

    def set_code(self, code: Any) -> None:
        self._code = code

    def set_details(self, details: str) -> None:
        self._details = details

    def code(self) -> Any:
        return Code.OK.value if self._code is None else self._code

    async def abort(self, code: Any, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        """Send the status immediately and raise AbortError, which the handler must not catch."""
        if self._is_aborted:
            raise grpc.aio.UsageError("Abort already called!")

        self._is_aborted = True
        self._code = code
        self._details = details
        if trailing_metadata:
            self.set_trailing_metadata(trailing_metadata)
        if self.error() is None:
            self._code = grpc.StatusCode.UNKNOWN  # an abort is never a success, whatever its code says
        self._stream.finish(self.error(), self.trailers)
        raise grpc.aio.AbortError("Locally aborted.")

    def error(self) -> KvError | None:
        """Return the status that the handler has set, or None for OK."""
        code = self._code
        if isinstance(code, grpc.StatusCode):
            code, _name = code.value
        if code is None or code == Code.OK.value:
            return None
        if isinstance(code, int) and code in Code.__members__.values():
            return KvError(Code(code), self._details)
        return KvError(Code.UNKNOWN, self._details)

    def _check_active(self) -> None:
        if self._is_aborted:
            raise grpc.aio.AbortError("Locally aborted.")
        if self._stream.is_ended:
            raise grpc.aio.UsageError("RPC already finished.")
