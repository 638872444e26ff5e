"""Lets the blocking and the asynchronous methods of a backend share one implementation."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import TypeAlias

from kvstore.client import Client, SyncClient

Cluster: TypeAlias = str | Sequence[str] | SyncClient


class Connection[S]:
    """Runs coroutines on the background loop of a `SyncClient`, which any thread, loop or forked process can use.

    storage: the class that reads and writes the keys under `prefix`. Each call receives an instance of that class.
    """

    def __init__(self, cluster: Cluster, storage: Callable[[Client, bytes], S], prefix: bytes) -> None:
        if not isinstance(cluster, Sequence | SyncClient):
            raise TypeError(
                f"expected endpoints or a SyncClient (also for asynchronous graphs), not {type(cluster).__name__}"
            )
        self._client = cluster if isinstance(cluster, SyncClient) else SyncClient(cluster)
        self._storage = storage
        self._prefix = prefix

    def run[R](self, call: Callable[[S], Awaitable[R]]) -> R:
        thread, client = self._client._reach()
        return thread.run(self._call(call, client))

    async def arun[R](self, call: Callable[[S], Awaitable[R]]) -> R:
        thread, client = self._client._reach()
        return await thread.run_async(self._call(call, client))

    def iterate[R](self, call: Callable[[S], AsyncIterator[R]]) -> Iterator[R]:
        """Iterate without reading ahead, because an item may be large."""
        items = self._start_iteration(call)
        while (item := self.run(lambda _: anext(items, None))) is not None:
            yield item

    async def aiterate[R](self, call: Callable[[S], AsyncIterator[R]]) -> AsyncIterator[R]:
        items = self._start_iteration(call)
        while (item := await self.arun(lambda _: anext(items, None))) is not None:
            yield item

    def _start_iteration[R](self, call: Callable[[S], AsyncIterator[R]]) -> AsyncIterator[R]:
        _thread, client = self._client._reach()
        return call(self._storage(client, self._prefix))

    async def _call[R](self, call: Callable[[S], Awaitable[R]], client: Client) -> R:
        return await call(self._storage(client, self._prefix))
