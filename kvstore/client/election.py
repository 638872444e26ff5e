"""Elections, shared with `etcdctl elect`, Go's concurrency.Election and the Election service.

    async with client.election("jobs/leader") as election:
        await election.campaign("10.0.0.1")          # returns when we lead
        ...
        await election.proclaim("10.0.0.2")          # the value that others see changes

    async for kv in client.election("jobs/leader").observe():
        print(kv.value, "leads")

As with locks, a leader that was cut off may not know yet that it no longer leads.
"""

from collections.abc import AsyncIterator
from contextlib import suppress
from types import TracebackType
from typing import Self

from kvstore.client import lock_queue
from kvstore.client.errors import ClientError, NotLeader
from kvstore.client.kv import KvClient
from kvstore.client.lock_queue import Claim, Claimant
from kvstore.client.session import SESSION_TTL, Session
from kvstore.client.types import Bytes, KeyValue


class Election(Claimant):
    """Client.election makes it. Enter it to campaign; `leader` and `observe` work without."""

    def __init__(self, client: KvClient, name: Bytes, ttl: int = SESSION_TTL, session: Session | None = None) -> None:
        super().__init__(client, name, ttl, session)
        self._client = client

    async def __aenter__(self) -> Self:
        if self._own_session:
            await self._session.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with suppress(ClientError):  # then the key goes with the session
            await self.resign()
        if self._own_session:
            await self._session.__aexit__(kind, error, traceback)

    async def campaign(self, value: Bytes) -> None:
        """Return when we lead, however long that takes. Raises SessionExpired."""
        claim = self._claim = Claim(self._session, self._name)
        try:
            await claim.win(value)
        except BaseException:
            with suppress(ClientError):
                await self.resign()
            raise

    async def proclaim(self, value: Bytes) -> None:
        """Show observers a new value. Raises NotLeader."""
        if self._claim is None or not await self._claim.put(value):
            raise self._not_held()

    async def resign(self) -> None:
        """Stop leading, so that the next candidate does. Does nothing if we do not lead."""
        if self._claim is not None:
            claim, self._claim = self._claim, None
            await claim.delete()

    async def leader(self) -> KeyValue | None:
        """Who leads: its `value` is what the leader has proclaimed. None if nobody does."""
        found = await lock_queue.first(self._client, self._name)
        return found.kvs[0] if found.kvs else None

    async def observe(self) -> AsyncIterator[KeyValue]:
        """The leader, each new value that it proclaims, then the next leader, and so on without end."""
        async for found in lock_queue.observe(self._client, self._name):
            yield found.kvs[0]

    def _not_held(self) -> NotLeader:
        return NotLeader("election: not leader")
