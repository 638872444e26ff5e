"""Locks. They exclude `etcdctl lock`, Go's concurrency.Mutex and users of the Lock service too: all share one queue.

    async with client.lock("jobs/nightly") as lock:
        await storage.write(report, fence=lock.revision)

A lock ends with its session. So a holder that was cut off or paused for longer than the TTL has lost it, and may not
know that yet. Two things help: `lost()` returns when it is time to stop, and each holder has a greater `revision` than
the one before, so what the lock protects can refuse a lower one than it has seen.
"""

import asyncio
from contextlib import AsyncExitStack, suppress
from types import TracebackType
from typing import Final, Self

from kvstore.client.errors import ClientError
from kvstore.client.kv import KvClient
from kvstore.client.lock_queue import Claim, Claimant
from kvstore.client.session import Session
from kvstore.client.types import Bytes, Header

LOCK_TTL: Final = 10  # seconds, as etcdctl's


class Lock(Claimant):
    """Client.lock makes it. Entering waits for the lock, however long that takes; leaving releases it.

    Entering raises SessionExpired if the session is lost meanwhile. Locks with the same name and session do not exclude
    each other: the session has the lock.
    """

    def __init__(self, client: KvClient, name: Bytes, ttl: int = LOCK_TTL, session: Session | None = None) -> None:
        super().__init__(client, name, ttl, session)
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            if self._own_session:
                await stack.enter_async_context(self._session)
            claim = self._claim = Claim(self._session, self._name)
            stack.push_async_callback(_release, claim)
            await claim.win()
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    @property
    def header(self) -> Header:
        """The header of the answer that showed that the lock is held."""
        assert self._held.header is not None
        return self._held.header

    def _not_held(self) -> Exception:
        return RuntimeError("the lock has not been entered")


async def _release(claim: Claim) -> None:
    """Release it even if the caller is cancelled; then nobody is left to handle an error."""

    async def delete() -> None:
        with suppress(ClientError):  # then the key goes with the session
            await claim.delete()

    await asyncio.shield(delete())
