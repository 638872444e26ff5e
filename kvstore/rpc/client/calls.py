"""The call objects of the grpc.aio interface.

                     one response       many responses
    one request      UnaryUnaryCall     UnaryStreamCall
    many requests    StreamUnaryCall    StreamStreamCall

A call with a response stream is cancelled when its caller drops it, since leaving `async for` early is the usual way to
stop reading. So only the caller may hold a reference to the call object; the session refers only to the stream behind
it.
"""

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Generator, Iterable
from typing import Any, Final, NoReturn, TypeAlias, final

from kvstore.errors import Code
from kvstore.rpc.client.base_call import BaseCall
from kvstore.rpc.client.response_stream import ResponseStream
from kvstore.rpc.client.stream import FINISHED, OK, Stream
from kvstore.rpc.client.unary_response import UnaryResponse
from kvstore.rpc.lazy_log import LazyLogger

log = LazyLogger(__name__)

Requests: TypeAlias = AsyncIterable[Any] | Iterable[Any]

MIXED: Final = "The iterator and read/write APIs may not be mixed on a single RPC."
HALF_CLOSED: Final = 'RPC is half closed after calling "done_writing".'
DROPPED: Final = "Cancelled upon garbage collection!"


def usage_error(text: str) -> Exception:
    """Return grpc's UsageError. Here and below, grpc is imported late, because it is slow to load."""
    from kvstore.rpc.client.grpc_types import UsageError

    return UsageError(text)


class _ManyRequests[S: Stream](BaseCall[S]):
    """A call with a request stream, fed from an iterator or by `write`."""

    __slots__ = ()

    def __init__(self, stream: S, requests: Requests | None) -> None:
        super().__init__(stream)
        self._has_request_iterator = requests is not None
        if requests is not None and stream.code is None:
            stream.sender_task = stream.method.loop.create_task(_send_all(stream, requests))

    async def write(self, request: Any) -> None:
        self._check_no_iterator()
        stream = self._stream
        if stream.code is not None:
            raise asyncio.InvalidStateError(FINISHED)
        if stream.is_half_closed:
            raise asyncio.InvalidStateError(HALF_CLOSED)
        try:
            await stream.write(request)
        except asyncio.CancelledError:
            stream.cancel()
            raise

    @property
    def is_writable(self) -> bool:
        """Whether the stream is open and has room, so that `write_nowait` can be called."""
        stream = self._stream
        session = stream.session
        if session is None or stream.is_transfer_done or stream.is_half_closed:
            return False
        return not session.is_full(stream.stream_id)

    def write_nowait(self, request: Any) -> bool:
        """Write a message without a task, and return whether the kernel has it all. grpc.aio has no such method."""
        stream = self._stream
        session = stream.session
        body = stream.frame_or_fail(request)
        return session is not None and body is not None and session.send_now(stream.stream_id, body)

    async def done_writing(self) -> None:
        self._check_no_iterator()
        self._stream.half_close()

    def _check_no_iterator(self) -> None:
        if self._has_request_iterator:
            raise usage_error(MIXED)


async def _send_all(stream: Stream, requests: Requests) -> None:
    """Send what the iterator yields. If the iterator raises, the call is cancelled."""
    try:
        if isinstance(requests, AsyncIterable):
            async for request in requests:
                await stream.write(request)
        else:
            for request in requests:
                await stream.write(request)
    except (Exception, asyncio.CancelledError) as error:
        stream.sender_task = None  # so that finishing the stream does not cancel this task
        if not stream.is_transfer_done:
            if isinstance(error, Exception):  # Do not log a cancellation, which is normal when a program exits.
                log.debug("request iterator failed", method=stream.method.path, exc_info=True)
            stream.cancel()
    else:
        stream.sender_task = None
        stream.half_close()


class _OneResponse(BaseCall[UnaryResponse]):
    """A call with a single response. Awaiting the call returns the response."""

    __slots__ = ()

    def __await__(self) -> Generator[Any, None, Any]:
        stream = self._stream
        while stream.code is None:
            try:
                yield from stream.waiter()
            except asyncio.CancelledError:
                stream.cancel()
                raise
        if stream.code is OK:
            return stream.response
        raise stream.error()


class _ManyResponses(BaseCall[ResponseStream]):
    """A call with a response stream, consumed by `async for` or `read`."""

    __slots__ = ()

    def __init__(self, stream: ResponseStream) -> None:
        super().__init__(stream)
        self._is_iterated = None

    def __del__(self) -> None:
        stream = getattr(self, "_stream", None)  # missing if `__init__` has not run
        if stream is None or stream.code is not None:
            return
        loop = stream.method.loop
        if loop.is_closed():
            return

        if asyncio._get_running_loop() is loop:
            stream.cancel(DROPPED)
        else:  # the garbage collector can run this in any thread
            loop.call_soon_threadsafe(stream.cancel, DROPPED)

    def __aiter__(self) -> AsyncIterator[Any]:
        self._keep_to_one_style(is_iterated=True)
        return _ResponseIterator(self)

    async def read(self) -> Any:
        """Return the next response, or `grpc.aio.EOF` if the call has finished successfully."""
        if self._stream.code is None:
            self._keep_to_one_style(is_iterated=False)
        try:
            return await self.next()
        except StopAsyncIteration:
            from kvstore.rpc.client.grpc_types import EOF

            return EOF

    async def next(self) -> Any:
        """Return the next response. Raises StopAsyncIteration if the call has finished successfully."""
        stream = self._stream
        while not stream.inbox:
            if stream.code is OK:
                raise StopAsyncIteration
            if stream.code is not None:
                raise stream.error()
            try:
                await stream.waiter()
            except asyncio.CancelledError:
                stream.cancel()
                raise

        message = stream.take()
        deserialize = stream.method.deserialize
        if deserialize is None:
            return message
        try:
            return deserialize(message)
        except Exception:
            self._fail_deserialization(stream)

    def _fail_deserialization(self, stream: ResponseStream) -> NoReturn:
        log.exception("response deserializer failed", method=stream.method.path)
        text = "Exception deserializing response!"
        if stream.code is None:
            stream.reset_and_end(Code.INTERNAL, text)
        else:
            # Taking the last message has already finished the call, so its status is overwritten.
            stream.code = Code.INTERNAL
            stream.details = text
        raise stream.error()

    def _keep_to_one_style(self, is_iterated: bool) -> None:
        """Remember whether the caller iterates or calls `read`, and raise UsageError if it switches."""
        if self._is_iterated is None:
            self._is_iterated = is_iterated
        elif self._is_iterated is not is_iterated:
            raise usage_error(MIXED)


@final
class _ResponseIterator(AsyncIterator[Any]):
    __slots__ = ("_call",)

    def __init__(self, call: _ManyResponses) -> None:
        self._call = call

    async def __anext__(self) -> Any:
        return await self._call.next()


@final
class UnaryUnaryCall(_OneResponse):
    __slots__ = ()


@final
class UnaryStreamCall(_ManyResponses):
    __slots__ = ()


@final
class StreamUnaryCall(_ManyRequests[UnaryResponse], _OneResponse):
    __slots__ = ()


@final
class StreamStreamCall(_ManyRequests[ResponseStream], _ManyResponses):
    __slots__ = ()
