"""The `context` that the native server passes to a handler such as `async def Status(self, request, context)`.

It has the methods of grpc.aio's ServicerContext, so that a handler runs unchanged on either server.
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

    def peer_identities(self) -> Iterable[bytes] | None:
        key = self.peer_identity_key()
        return None if key is None else self.auth_context()[key]

    def peer_identity_key(self) -> str | None:
        properties = self.auth_context()
        for key in ("x509_subject_alternative_name", "x509_common_name"):
            if key in properties:
                return key
        return None

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        return auth_context(self._stream.session.transport)

    def time_remaining(self) -> float | None:
        deadline = self._stream.deadline
        if deadline == NO_TIMEOUT:
            return None
        return max(0.0, deadline - asyncio.get_running_loop().time())

    def cancelled(self) -> bool:
        return self._stream.is_closed

    def done(self) -> bool:
        return self._stream.is_ended

    def is_active(self) -> bool:
        return not self._stream.is_ended

    def add_done_callback(self, callback: Callable[["ServicerContext"], None]) -> None:
        self._stream.done_callbacks.append(lambda: callback(self))

    # Messages

    async def read(self) -> Any:
        self._check_active()
        return await self._stream.inbox.read()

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

    def trailing_metadata(self) -> metadata.Metadata:
        return metadata.decode(self.trailers)

    def set_code(self, code: Any) -> None:
        self._code = code

    def set_details(self, details: str) -> None:
        self._details = details

    def code(self) -> Any:
        return Code.OK.value if self._code is None else self._code

    def details(self) -> str:
        return self._details

    def set_compression(self, compression: Any) -> None:
        """Do nothing. Responses are never compressed, and a client cannot require compression."""

    def disable_next_message_compression(self) -> None:
        """Do nothing, since responses are never compressed."""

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

    async def abort_with_status(self, status: Any) -> NoReturn:
        await self.abort(status.code, status.details, status.trailing_metadata)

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
