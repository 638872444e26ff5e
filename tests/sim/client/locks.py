"""Checks that a lock has one holder. The client's recipes and the Lock and Election RPCs contend for the same lock.

A program holds a lock from the return of its call until it begins to release it, unless its session reports a loss.
"""

import asyncio
from contextlib import suppress
from typing import Any, final

from grpc.aio import AioRpcError

from kvstore.client.errors import LockTimeout, NotFound, SessionExpired
from kvstore.client.recipes.session import Session
from kvstore.pb import v3election_pb2 as election_pb
from kvstore.pb import v3lock_pb2 as lock_pb
from kvstore.pb.v3election_pb2_grpc import ElectionStub
from kvstore.pb.v3lock_pb2_grpc import LockStub
from kvstore.rpc import make_channel
from tests.sim.client.callers import OUTAGES, Callers


@final
class Contest:
    """One lock and its contenders."""

    def __init__(self, callers: Callers, name: bytes) -> None:
        self._callers = callers
        self._world = callers.world
        self._rng = callers.rng
        self._name = name
        self._holders: dict[bytes, Session] = {}  # by key
        self._last_token = 0
        self._channels = [make_channel(member.address) for member in callers.world.members]

    async def contend(self) -> None:
        ways = [self._lock, self._elect, self._lock_by_rpc, self._campaign_by_rpc]
        while not self._world.stopping:
            await self._callers.think(1)
            with suppress(*OUTAGES, SessionExpired, NotFound):
                async with self._callers.pick().session(self._rng.choice([3, 10, 10])) as session:
                    await self._rng.choice(ways)(session)

    async def _hold(self, session: Session, key: bytes, way: str) -> None:
        world = self._world
        if session.is_lost:
            return
        world.note("program", f"{key!r} holds, by {way}")
        world.marks[f"held_by_{way}"] += 1
        for other_key, other in self._holders.items():
            if not other.is_lost:
                world.complain(f"a lock has two holders: {other_key!r}, and now {key!r}")

        self._holders[key] = session
        await asyncio.sleep(self._rng.choice([0.1, 1, 5]) * self._rng.random())
        result = await self._callers.persistently(lambda client: client.get(key))
        del self._holders[key]
        world.note("program", f"{key!r} releases")
        if session.is_lost:
            world.marks["lock_lost"] += 1
        elif not result.kvs:
            world.complain(f"the key {key!r} was deleted while it held its lock")
        elif result.kvs[0].create_revision < self._last_token:
            world.complain(f"the fencing token of {key!r} is lower than that of an earlier holder")
        else:
            self._last_token = result.kvs[0].create_revision

    # The recipes use their session twice, so that the cleanup after one call can meet the next call's key.

    async def _lock(self, session: Session) -> None:
        for timeout in (self._rng.choice([0, 0.5, None]), None):
            with suppress(LockTimeout):
                async with session.client.lock(self._name, session=session, timeout=timeout) as lock:
                    await self._hold(session, lock.key, "lock")

    async def _elect(self, session: Session) -> None:
        for timeout in (self._rng.choice([0.01, 0.5, None]), None):
            with suppress(TimeoutError):
                async with session.client.election(self._name, session=session) as election:
                    async with asyncio.timeout(timeout):
                        await election.campaign("candidate")
                    await self._hold(session, election.key, "election")

    # The RPCs use their session once, because an Unlock of unknown outcome may delete its key at any later time.

    async def _lock_by_rpc(self, session: Session) -> None:
        request = lock_pb.LockRequest(name=self._name, lease=session.lease)
        response = await self._repeat(session, LockStub, "Lock", request)
        await self._hold(session, response.key, "lock_rpc")
        await self._repeat(session, LockStub, "Unlock", lock_pb.UnlockRequest(key=response.key))

    async def _campaign_by_rpc(self, session: Session) -> None:
        request = election_pb.CampaignRequest(name=self._name, lease=session.lease, value=b"candidate")
        leader = (await self._repeat(session, ElectionStub, "Campaign", request)).leader
        await self._hold(session, leader.key, "campaign_rpc")
        await self._repeat(session, ElectionStub, "Proclaim", election_pb.ProclaimRequest(leader=leader, value=b"bye"))
        await self._repeat(session, ElectionStub, "Resign", election_pb.ResignRequest(leader=leader))

    async def _repeat(self, session: Session, stub: Any, method: str, request: Any) -> Any:
        """Send a request to one member after another, until one of them responds."""
        while not session.is_lost:
            call = getattr(stub(self._rng.choice(self._channels)), method)
            try:
                return await call(request, timeout=self._rng.choice([0.3, 1, 10]))
            except AioRpcError as error:
                self._world.note("program", f"{method} of {session.lease:x} fails: {error.details()}")
            await self._callers.think(0.2)
        raise SessionExpired("the session has expired")
