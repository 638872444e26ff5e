"""Leader elections, compatible with `etcdctl elect`, Go's concurrency.Election and the Election service.

    async with client.election("jobs/leader") as election:
        await election.campaign("10.0.0.1")          # returns when this candidate is elected
        ...
        await election.proclaim("10.0.0.2")          # updates the value that observers see

    async for kv in client.election("jobs/leader").observe():
        print(kv.value, "leads")

As with locks, a partitioned leader may not know yet that it has been replaced.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from kvstore.client.errors import NotLeader, SessionExpired
from kvstore.client.kv import KeysAndLeases
from kvstore.client.recipes import lock_queue
from kvstore.client.recipes.callers import Caller, identify
from kvstore.client.recipes.lock_base import RESIGNED, LockBase
from kvstore.client.recipes.lock_queue import Contender, quoted
from kvstore.client.recipes.session import SESSION_TTL, Session
from kvstore.client.types import Bytes, KeyValue

NOT_LEADER: Final = "election: not leader"


class Election(LockBase):
    """A leader election, returned by `Client.election`. Campaigning needs `async with`; observing does not.

    The object is one candidate, and one thread or task is in its block at a time. Leaving resigns. It raises
    `SessionExpired` if the leadership was lost, unless `is_lost`, `lost` or an error has reported that.
    """

    def __init__(
        self, client: KeysAndLeases, name: Bytes, ttl: int = SESSION_TTL, session: Session | None = None
    ) -> None:
        super().__init__(client, name, ttl, session)
        self._was_entered = False

    async def _enter(self, caller: Caller) -> None:
        if self in caller.blocks:
            raise RuntimeError(f"this thread or task has already entered the election {quoted(self._name)}")
        await self._begin_block(caller)
        self._was_entered = True

    async def campaign(self, value: Bytes) -> None:
        """Wait, without a timeout, until this candidate is elected. If it leads already, update its value.

        Raises `SessionExpired` if the lease is lost, and `NotLeader` if the candidate resigns or its block ends first.
        """
        await self._campaign(value, identify(asyncio.current_task()))

    async def _campaign(self, value: Bytes, caller: Caller) -> None:
        if self._was_entered and self._caller is None:  # nothing would resign any more
            raise NotLeader(RESIGNED)
        for outer in caller.blocks:
            if outer is not self and outer._session is self._session and outer._is_ahead_of(self):
                raise RuntimeError(f"this thread or task already holds {outer._title} with the same session")
        await self._acquire(value)

    async def proclaim(self, value: Bytes) -> None:
        """Update the leader's value. Raises `NotLeader` if this candidate is not the leader."""
        claim = self._claim
        if claim is None or not claim.is_won:
            raise NotLeader(NOT_LEADER)
        try:
            is_leader = await claim.contender.put(value)
        except SessionExpired:
            self._see_loss()
            raise
        if not is_leader:
            if self._claim is claim:
                self._see_loss()
            await self._abandon(claim)
            raise NotLeader(NOT_LEADER)

    async def resign(self) -> None:
        """Give up leadership to the next candidate, or end a waiting `campaign`. Otherwise, do nothing.

        If this call is cancelled, the resignation goes on in the background.
        """
        try:
            await self._release()
        except SessionExpired:
            self._see_loss()
            raise

    async def leader(self) -> KeyValue | None:
        """Return the leader's key and proclaimed value, or None if there is no leader."""
        result = await lock_queue.first(self._client, self._name)
        return result.kvs[0] if result.kvs else None

    async def observe(self) -> AsyncIterator[KeyValue]:
        """Yield the current leader, and again whenever the leader or its value has changed, indefinitely."""
        async for result in lock_queue.observe(self._client, self._name):
            yield result.kvs[0]

    @property
    def _title(self) -> str:
        return f"the leadership of {quoted(self._name)}"

    @property
    def _held(self) -> Contender:
        if self._claim is None or not self._claim.is_won:
            raise NotLeader(NOT_LEADER)
        return self._claim.contender
