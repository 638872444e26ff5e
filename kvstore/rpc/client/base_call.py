"""What every call object offers of grpc.aio's interface: cancellation, metadata and the final status.

    call = stub.Put(request)
    code = await call.code()

A call is the caller's view of a Stream, whose `code` is None until the call has finished. grpc's own types are imported
only when a caller needs them, because grpc is slow to load.
"""

from typing import TYPE_CHECKING

from kvstore.errors import Code
from kvstore.rpc.client.stream import Stream

if TYPE_CHECKING:
    import grpc.aio


class BaseCall[S: Stream]:
    """The base class of all calls."""

    # The slots of all subclasses are declared here, because a class cannot have two bases that both add slots.
    __slots__ = ("__weakref__", "_has_request_iterator", "_is_iterated", "_stream")

    _has_request_iterator: bool
    # True if responses are read by `async for`, False if by `read`, None before the first read
    _is_iterated: bool | None

    def __init__(self, stream: S) -> None:
        self._stream = stream

    def cancel(self) -> bool:
        return self._stream.cancel()

    def cancelled(self) -> bool:
        return self._stream.code is Code.CANCELLED

    def done(self) -> bool:
        return self._stream.code is not None

    async def initial_metadata(self) -> grpc.aio.Metadata:
        from kvstore.rpc.client.grpc_types import metadata_of

        stream = self._stream
        while stream.response_headers is None and stream.code is None:
            await stream.header_waiter()
        return metadata_of(stream.response_headers)

    async def trailing_metadata(self) -> grpc.aio.Metadata:
        from kvstore.rpc.client.grpc_types import metadata_of

        stream = await self._wait_for_status()
        return metadata_of(stream.trailers)

    async def code(self) -> grpc.StatusCode:
        from kvstore.rpc.client.grpc_types import STATUS

        stream = await self._wait_for_status()
        assert stream.code is not None
        return STATUS[stream.code]

    async def details(self) -> str:
        return (await self._wait_for_status()).details

    async def _wait_for_status(self) -> S:
        stream = self._stream
        while stream.code is None:
            await stream.waiter()
        return stream

    def __repr__(self) -> str:
        stream = self._stream
        if stream.code is None:
            return f"<{type(self).__name__} of {stream.method.path}, in progress>"
        return f"<{type(self).__name__} of {stream.method.path}: StatusCode.{stream.code.name}, {stream.details!r}>"
