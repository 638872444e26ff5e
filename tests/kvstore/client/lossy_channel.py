"""A channel that loses responses, so that the client retries writes that were applied."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
import grpc.aio

from kvstore import rpc
from kvstore.common.rpcs import KEYED_METHODS


class LossyChannel:
    """Loses the first response to each write, after the write has been applied and `then` has run."""

    def __init__(self, url: str, seen: set[str], then: Callable[[], Awaitable[None]]) -> None:
        self._channel = rpc.make_channel(url, rpc.ChannelOptions())
        self._seen = seen
        self._then = then

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)

    def unary_unary(self, path: str, **options: Any) -> Any:
        method = self._channel.unary_unary(path, **options)

        async def call(request: Any, *, timeout: float, metadata: Any) -> Any:
            response = await method(request, timeout=timeout, metadata=metadata)
            key = metadata[-1][1]
            if key in self._seen:
                return response
            self._seen.add(key)
            await asyncio.shield(self._then())
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), "lost")

        return call if path in KEYED_METHODS else method
