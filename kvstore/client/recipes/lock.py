"""Distributed locks, compatible with `etcdctl lock`, Go's concurrency.Mutex and the Lock service.

    async with client.lock("jobs/nightly") as lock:
        await storage.write(report, fence=lock.revision)

A lock is released when its session expires. A holder that was partitioned or paused for longer than the TTL has lost
the lock and may not know it yet. `lost()` notifies the holder, and `revision` is a fencing token with which the
protected resource can reject a stale holder.
"""

import asyncio
from contextlib import AsyncExitStack, suppress
from types import TracebackType
from typing import Final, Self

from kvstore.client.durations import Duration, duration_ms
from kvstore.client.errors import ClientError
from kvstore.client.kv import KeysAndLeases
from kvstore.client.logs import Logger, warn
from kvstore.client.recipes.lock_queue import Contender, LockBase
from kvstore.client.recipes.session import Session
from kvstore.client.types import Bytes, Header, to_bytes

LOCK_TTL: Final = 10  # seconds, as in etcdctl

log = Logger(__name__)


class Lock(LockBase):
    """A distributed lock, returned by `Client.lock`. Entering acquires it, and leaving releases it.

    Entering raises `LockTimeout` after `timeout`, and `SessionExpired` if the session is lost while waiting. Each
    contender needs a session of its own.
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
        self._timeout = None if timeout is None else duration_ms("timeout", timeout) / 1000
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        name = to_bytes(self._name)
        locks = self._session._lock_names
        if name in locks:
            warn(f"this session already uses the lock {name!r}, so both enter it; call `lock` with a new session")

        self._has_told_loss = False  # becomes True when `is_lost` or `lost` reports a loss to the program
        async with AsyncExitStack() as stack:
            locks.append(name)
            stack.callback(locks.remove, name)
            if self._own_session:
                await stack.enter_async_context(self._session)
            contender = self._contender = Contender(self._session, self._name)
            stack.push_async_callback(_release, contender)
            await contender.win(timeout=self._timeout)
            self._stack = stack.pop_all()  # the lock is held, so leave the cleanup to `__aexit__`
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._session.is_lost and not self._has_told_loss:
            message = "the lock was lost before its block ended; another client may have held it"
            log.warning(message, lock=self._name, reason=self._session._loss)
        await self._stack.aclose()

    @property
    def header(self) -> Header:
        """The header of the response that confirmed the acquisition."""
        assert self._held.header is not None
        return self._held.header

    def _not_held(self) -> Exception:
        return RuntimeError("the lock has not been entered")


async def _release(contender: Contender) -> None:
    """Release the lock even if the caller is cancelled. Errors are ignored, since the caller may be gone."""

    async def delete() -> None:
        with suppress(ClientError):  # if the delete fails, the key is deleted with the session
            await contender.delete()

    await asyncio.shield(delete())
