"""The blocking forms of what depends on a lease: keep-alives, sessions, locks and elections.

    with client.lock("jobs/nightly") as lock:
        while not lock.is_lost: ...

Each class wraps an asyncio object, its `_target`, which lives on the event loop of a background thread.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Protocol

from kvstore.client.keep_alive import KeepAlive
from kvstore.client.recipes.callers import identify
from kvstore.client.recipes.election import Election
from kvstore.client.recipes.lock import Lock
from kvstore.client.recipes.lock_base import LockBase
from kvstore.client.recipes.session import Session
from kvstore.client.sync.wrappers import BlockingContext, blocking, iterate, iterating, named_like
from kvstore.client.types import Bytes, Header, LeaseKept


class _CanBeLost(Protocol):
    @property
    def is_lost(self) -> bool: ...
    async def lost(self) -> None: ...
    async def __aenter__(self) -> Any: ...
    async def __aexit__(self, kind: Any, error: Any, traceback: Any) -> None: ...


class _Leased[L: _CanBeLost](BlockingContext[L]):
    """The base of wrappers whose target depends on a lease."""

    @property
    def is_lost(self) -> bool:
        """Whether the lease may have expired. Work that relies on it should then stop."""
        return self._target.is_lost

    def lost(self, timeout: float | None = None) -> bool:
        """Wait until `is_lost` is True and return True, or return False after `timeout` seconds."""

        async def lost() -> bool:
            try:
                async with asyncio.timeout(timeout):
                    await self._target.lost()
            except TimeoutError:
                return False
            return True

        return self._loop_thread.run(lost())


class SyncKeepAlive(_Leased[KeepAlive]):
    @property
    def lease(self) -> int:
        return self._target.lease

    @property
    def ttl(self) -> int:
        """The granted TTL in seconds."""
        return self._target.ttl

    def __iter__(self) -> Iterator[LeaseKept]:
        """Yield each renewal until the lease is lost."""
        return iterate(self._loop_thread, self._target)


class SyncSession(_Leased[Session]):
    @property
    def lease(self) -> int:
        """The lease id, which `put` takes to attach a key to the session."""
        return self._target.lease


class _Held[H: LockBase](_Leased[H]):
    """The base of locks and elections. Each call is a new task on the loop, so the thread stands for the caller."""

    def _entering(self, target: LockBase) -> Callable[[], Coroutine[Any, Any, object]]:
        return partial(target._enter, identify(threading.current_thread()))


class SyncLock(_Held[Lock]):
    """The blocking form of `Lock`."""

    @property
    def key(self) -> bytes:
        """The holder's key. It exists while the lock is held, which a transaction can check."""
        return self._target.key

    @property
    def revision(self) -> int:
        """The fencing token. Every later holder has a higher one."""
        return self._target.revision

    @property
    def header(self) -> Header:
        """The header of the response that confirmed the acquisition."""
        return self._target.header


class SyncElection(_Held[Election]):
    """The blocking form of `Election`."""

    @named_like(Election.campaign)
    def campaign(self, value: Bytes) -> None:
        thread, election = self._reach()
        thread.run(election._campaign(value, identify(threading.current_thread())))

    proclaim = blocking(Election.proclaim)
    resign = blocking(Election.resign)
    leader = blocking(Election.leader)
    observe = iterating(Election.observe)

    @property
    def key(self) -> bytes:
        """The leader's key. It exists while this candidate leads, which a transaction can check."""
        return self._target.key

    @property
    def revision(self) -> int:
        """The fencing token. Every later leader has a higher one."""
        return self._target.revision
