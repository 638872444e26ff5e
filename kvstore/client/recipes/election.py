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
from contextlib import suppress
from types import TracebackType
from typing import Self

from kvstore.client.errors import ClientError, NotLeader
from kvstore.client.kv import KeysAndLeases
from kvstore.client.logs import Logger, warn
from kvstore.client.recipes import lock_queue
from kvstore.client.recipes.lock_queue import Contender, LockBase
from kvstore.client.recipes.session import SESSION_TTL, Session
from kvstore.client.types import Bytes, KeyValue, to_bytes

log = Logger(__name__)


class Election(LockBase):
    """A leader election, returned by `Client.election`. Campaigning needs `async with`; observing does not."""

    def __init__(
        self, client: KeysAndLeases, name: Bytes, ttl: int = SESSION_TTL, session: Session | None = None
    ) -> None:
        super().__init__(client, name, ttl, session)
        self._client = client

    async def __aenter__(self) -> Self:
        self._has_told_loss = False  # becomes True when `is_lost` or `lost` reports a loss to the program
        if self._own_session:
            await self._session.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            with suppress(ClientError):  # if resigning fails, the key is deleted with the session
                await self.resign()
        finally:
            if self._own_session:
                await self._session.__aexit__(kind, error, traceback)

    async def campaign(self, value: Bytes) -> None:
        """Wait, without a timeout, until this candidate is elected. Raises `SessionExpired` if the lease is lost."""
        if self._contender is None:
            name = to_bytes(self._name)
            if name in self._session._lock_names:
                warn(f"this session already campaigns in {name!r}, so both lead; call `election` with a new session")
            self._session._lock_names.append(name)

        contender = Contender(self._session, self._name)
        contender.may_have_key = self._contender is not None  # if this campaign fails, it resigns the earlier one too
        self._contender = contender
        try:
            await contender.win(value)
        except BaseException:
            with suppress(ClientError):
                await self.resign()
            raise

    async def proclaim(self, value: Bytes) -> None:
        """Update the leader's value. Raises `NotLeader` if this candidate is not the leader."""
        if self._contender is None or not await self._contender.put(value):
            raise self._not_held()

    async def resign(self) -> None:
        """Give up leadership to the next candidate. Does nothing if this candidate is not the leader.

        If this call is cancelled, the resignation goes on in the background.
        """
        contender = self._contender
        if contender is None:
            return
        self._contender = None
        self._session._lock_names.remove(to_bytes(self._name))

        was_elected = contender.header is not None
        has_lost_leadership = was_elected and self._session.is_lost
        if has_lost_leadership and not self._has_told_loss:
            log.warning("the leadership was lost before resigning; another client may lead", election=self._name)
        try:
            await contender.delete()
        except asyncio.CancelledError:
            self._session._clean_up_later(contender.delete)
            raise

    async def leader(self) -> KeyValue | None:
        """Return the leader's key and proclaimed value, or None if there is no leader."""
        result = await lock_queue.first(self._client, self._name)
        return result.kvs[0] if result.kvs else None

    async def observe(self) -> AsyncIterator[KeyValue]:
        """Yield the current leader, and again whenever the leader or its value has changed, indefinitely."""
        async for result in lock_queue.observe(self._client, self._name):
            yield result.kvs[0]

    def _not_held(self) -> NotLeader:
        return NotLeader("election: not leader")
