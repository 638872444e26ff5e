"""Waits for the lock of an ordered subscription. The time for which a subscriber then holds it is a *turn*.

The lock needs a session, which is a lease that is kept alive. A standby may wait for days. If its lease expires
meanwhile, it continues to wait with a new session. If a restore has deleted its lock key, it queues up again.
"""

import asyncio
from typing import final

from kvstore.client.calls.retry_rules import OUTAGE_ERRORS
from kvstore.client.errors import SessionExpired
from kvstore.client.kv import KeysAndLeases
from kvstore.client.tasks import TaskCalls
from kvstore.client.topics.ordered.committer import RETRY_SECONDS
from kvstore.client.topics.ordered.registration import Registration
from kvstore.client.topics.ordered.turn import Turn
from kvstore.client.topics.session import SubscriptionSession


@final
class Candidate:
    """One subscriber's claim to the lock, from `enter` until `withdraw`."""

    def __init__(self, client: KeysAndLeases, tasks: TaskCalls, registration: Registration, ttl: int) -> None:
        self._client = client
        self._tasks = tasks
        self._registration = registration
        self._ttl = ttl
        self.is_entered = False
        self.session = SubscriptionSession(client, ttl)  # rejects a bad TTL at once; each `enter` opens a fresh session

    async def enter(self) -> None:
        await self._open_session()
        self.is_entered = True

    def withdraw(self) -> None:
        """Stop replacing expired sessions. The caller closes `session` once it has made its last commit."""
        self.is_entered = False

    async def wait_for_turn(self) -> Turn:
        while True:
            turn = Turn(self.session, self._tasks, self._registration.name)
            try:
                await turn.begin()
                return turn
            except SessionExpired:
                self.session.raise_if_client_closed()
                needs_new_session = self.is_entered and await turn.is_lease_lost()
                if not needs_new_session:
                    # Only the loss of its lock shows that an unregistered subscription was deleted.
                    exists = await self._registration.read() is not None
                    if exists and self.is_entered:
                        continue
                    raise
            await self._replace_session()

    async def _replace_session(self) -> None:
        await self.session.close()
        while True:
            self.session.raise_if_client_closed()
            try:
                await self._open_session()
                break
            except (*OUTAGE_ERRORS, SessionExpired):
                await asyncio.sleep(RETRY_SECONDS)
        if not self.is_entered:  # another thread or task has withdrawn the candidate meanwhile
            await self.session.close()

    async def _open_session(self) -> None:
        session = SubscriptionSession(self._client, self._ttl)
        await session.open()
        self.session = session
