"""Distributed locks, compatible with `etcdctl lock`, Go's concurrency.Mutex and the Lock service.

    async with client.lock("jobs/nightly") as lock:
        await storage.write(report, fence=lock.revision)

A lock is released when its session expires. A holder that was partitioned or paused for longer than the TTL has lost
the lock and may not know it yet. `lost()` notifies the holder, and `revision` is a fencing token with which the
protected resource can reject a stale holder.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from kvstore.client.durations import Duration, duration_ms
from kvstore.client.errors import LockTimeout
from kvstore.client.kv import KeysAndLeases
from kvstore.client.recipes.callers import Caller
from kvstore.client.recipes.lock_base import LockBase
from kvstore.client.recipes.lock_queue import Contender, quoted
from kvstore.client.recipes.session import Session
from kvstore.client.types import Bytes, Header

LOCK_TTL: Final = 10  # seconds, as in etcdctl


class Lock(LockBase):
    """A distributed lock, returned by `Client.lock`. Entering acquires it, and leaving releases it.

    Entering raises `LockTimeout` after `timeout`, and `SessionExpired` if the session is lost while waiting. Leaving
    raises `SessionExpired` if the lock was lost, unless `is_lost` or `lost` has reported that.

    Threads and tasks that share this object or its session take turns. The attributes are those of the latest holder,
    so read them within the block.
    """

    def __init__(
        self,
        client: KeysAndLeases,
        name: Bytes,
        ttl: int = LOCK_TTL,
        session: Session | None = None,
        *,
        timeout: Duration | None = None,
    ) -> None:
        super().__init__(client, name, ttl, session)
        if self._own_session:
            self._session._may_be_brief = True
        self._timeout = None if timeout is None else duration_ms("timeout", timeout) / 1000
        self._holder: Contender | None = None

    async def _enter(self, caller: Caller) -> None:
        for outer in caller.blocks:
            if outer is self or (outer._client is self._client and outer._is_ahead_of(self)):
                error = RuntimeError if self._timeout is None else LockTimeout
                raise error(f"{self._title} would never be free, because this thread or task holds {outer._title}")

        limit = partial(self._limit_wait, asyncio.get_running_loop().time())
        await self._begin_block(caller, limit)
        try:
            self._holder = await self._acquire(limit=limit)
        except BaseException:
            await self._leave()
            raise

    @asynccontextmanager
    async def _limit_wait(self, began: float) -> AsyncIterator[None]:
        waited = asyncio.get_running_loop().time() - began
        limit = asyncio.timeout(None if self._timeout is None else self._timeout - waited)
        try:
            async with limit:
                yield
        except TimeoutError:
            if not limit.expired():
                raise
            raise LockTimeout(f"{self._title} was not free within {self._timeout:g} s") from None

    @property
    def header(self) -> Header:
        """The header of the response that confirmed the acquisition."""
        assert self._held.header is not None
        return self._held.header

    @property
    def _title(self) -> str:
        return f"the lock {quoted(self._name)}"

    @property
    def _held(self) -> Contender:
        if self._holder is None:
            raise RuntimeError("the lock has not been entered")
        return self._holder
