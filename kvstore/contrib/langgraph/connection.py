"""One implementation of each call for blocking and asynchronous callers."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import TypeAlias, TypeVar

from kvstore.client import Client, SyncClient

R = TypeVar("R")
Cluster: TypeAlias = str | Sequence[str] | SyncClient


class Connection:
    """Runs coroutines on the background loop of a `SyncClient`, which any thread, loop or forked process can use."""

    def __init__(self, cluster: Cluster) -> None:
        if not isinstance(cluster, Sequence | SyncClient):
            raise TypeError(
                f"expected endpoints or a SyncClient (also for asynchronous graphs), not {type(cluster).__name__}"
            )
        self._client = cluster if isinstance(cluster, SyncClient) else SyncClient(cluster)

    def run(self, call: Callable[[Client], Awaitable[R]]) -> R:
        thread, client = self._client._reach()
        return thread.run(_called(call, client))

    async def arun(self, call: Callable[[Client], Awaitable[R]]) -> R:
        thread, client = self._client._reach()
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(_called(call, client), thread.loop))

    def iterate(self, call: Callable[[Client], AsyncIterator[R]]) -> Iterator[R]:
        """Iterate without reading ahead, because an item may be large."""
        items = call(self._client._reach()[1])
        while (item := self.run(lambda _: anext(items, None))) is not None:
            yield item

    async def aiterate(self, call: Callable[[Client], AsyncIterator[R]]) -> AsyncIterator[R]:
        items = call(self._client._reach()[1])
        while (item := await self.arun(lambda _: anext(items, None))) is not None:
            yield item


async def _called(call: Callable[[Client], Awaitable[R]], client: Client) -> R:
    return await call(client)
