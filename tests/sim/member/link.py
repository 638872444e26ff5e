"""Link: a plain gRPC connection to one member, without the retries and the failover of kvstore's client."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, Final, final

from grpc.aio import AioRpcError

from kvstore.errors import Code, KvError
from kvstore.rpc import ChannelOptions, make_channel
from raft.testing.loop import Process

_NOTHING: Final[Mapping[str, str]] = {}
_PLAIN: Final = ChannelOptions(reconnect_backoff_ms_max=100)
_NARROW: Final = ChannelOptions(
    reconnect_backoff_ms_max=100, stream_window_bytes=1024
)  # the member feels a slow reader


@final
class Link:
    def __init__(self, address: str) -> None:
        self._address = address
        self._channels: dict[tuple[Process, bool], Any] = {}

    def channel(self, *, is_narrow: bool = False) -> Any:
        """Return the channel of the calling process."""
        key = asyncio.get_running_loop().current, is_narrow
        if key not in self._channels:
            self._channels[key] = make_channel(self._address, _NARROW if is_narrow else _PLAIN)
        return self._channels[key]

    async def call(self, method: str, request: bytes, timeout: float, metadata: Mapping[str, str] = _NOTHING) -> bytes:
        """Send a unary request, and return the response. Raises KvError."""
        try:
            return await self.channel().unary_unary(method)(request, timeout=timeout, metadata=_pairs(metadata))
        except AioRpcError as error:
            raise _error(error) from None

    def open(
        self, method: str, metadata: Mapping[str, str], receive: Callable[[bytes], None], read_seconds: float = 0
    ) -> Stream:
        """Open a stream. `receive` gets each message, and takes `read_seconds` for it."""
        start = self.channel(is_narrow=bool(read_seconds)).stream_stream(method)
        return Stream(lambda requests: start(requests, metadata=_pairs(metadata)), receive, read_seconds)


@final
class Stream:
    def __init__(self, start: Callable[[Any], Any], receive: Callable[[bytes], None], read_seconds: float) -> None:
        self._unsent: asyncio.Queue[bytes] = asyncio.Queue()
        self.write = self._unsent.put_nowait
        self._call = start(self._requests())
        self.ended = asyncio.create_task(self._read(receive, read_seconds))  # its result is the stream's error

    def cancel(self) -> None:
        self._call.cancel()
        self.ended.cancel()

    async def _requests(self) -> AsyncIterator[bytes]:
        while True:
            yield await self._unsent.get()

    async def _read(self, receive: Callable[[bytes], None], read_seconds: float) -> KvError | None:
        try:
            async for message in self._call:
                receive(message)
                await asyncio.sleep(read_seconds)
        except AioRpcError as error:
            return _error(error)
        return None


def _pairs(metadata: Mapping[str, str]) -> list[tuple[str, str]]:
    return [(name, value) for name, value in metadata.items() if value]


def _error(error: AioRpcError) -> KvError:
    return KvError(Code[error.code().name], error.details())
