"""A session: a lease that is kept alive for as long as this process lives, and the keys bound to it.

Locks and elections bind their keys to one, so that the keys disappear with their owner. It is the session of etcd's Go
client (client/v3/concurrency).
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from types import TracebackType
from typing import Final, Self, TypeVar

from kvstore.client.errors import ClientError, SessionExpired, Unavailable
from kvstore.client.kv import KvClient
from kvstore.client.lease import KeepAlive

SESSION_TTL: Final = 60  # seconds, as at etcd
RETRY_SECONDS: Final = 0.1

T = TypeVar("T")


class Session:
    """Use it as an async context manager: entering makes the lease, leaving revokes it and so deletes its keys.

    ttl: after how many seconds the cluster ends the session when it no longer hears from this process.
    """

    def __init__(self, client: KvClient, ttl: int = SESSION_TTL) -> None:
        self.client = client
        self.lease = 0
        self._ttl = ttl
        self._kept: KeepAlive | None = None
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        self.lease = (await self.client.lease_grant(self._ttl)).id
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._revoke)
            self._kept = await stack.enter_async_context(self.client.lease_keep_alive(self.lease))
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    async def _revoke(self) -> None:
        with suppress(ClientError):  # the lease has ended already, or will at the end of its TTL
            await self.client.lease_revoke(self.lease)

    @property
    def is_lost(self) -> bool:
        """Whether the session may have ended without being left."""
        return self._kept is None or self._kept.is_lost

    async def lost(self) -> None:
        """Return when the session may have ended without being left: stop what relies on it."""
        if self._kept is not None:
            await self._kept.lost()

    async def run(self, work: Awaitable[T]) -> T:
        """Return the result of `work`, or raise SessionExpired as soon as the session is lost."""
        task, lost = asyncio.ensure_future(work), asyncio.ensure_future(self.lost())
        try:
            await asyncio.wait([task, lost], return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                raise SessionExpired("the session ended while waiting")
            return task.result()
        finally:
            task.cancel()
            lost.cancel()

    async def retry(self, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call until a member answers it or the session is lost. Only for calls that may be repeated."""
        while True:
            try:
                return await call()
            except Unavailable:
                if self.is_lost:
                    raise SessionExpired("the session ended while no member answered") from None
            await asyncio.sleep(RETRY_SECONDS)

    ask = retry  # the former name
