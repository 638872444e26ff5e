"""A lock has one holder, in the order of arrival, and passes on when its holder dies.

The client's recipes and the Lock and Election RPCs contend for the same locks. A program holds a lock from the return
of its call until it begins to release it, unless it is told of a loss. Some tasks share a lock object or a session, and
some holders block their event loop.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import cycle
from typing import Any, Final, final

from grpc.aio import AioRpcError

from kvstore.client import Client, Election, Lock, Session
from kvstore.client.errors import Compacted, LockTimeout, NotLeader, SessionExpired
from kvstore.client.recipes.session import SessionLeaseNotFound
from kvstore.pb import v3election_pb2 as election_pb
from kvstore.pb import v3lock_pb2 as lock_pb
from kvstore.pb.rpc_pb2 import AuthenticateRequest
from kvstore.pb.rpc_pb2_grpc import AuthStub
from kvstore.pb.v3election_pb2_grpc import ElectionStub
from kvstore.pb.v3lock_pb2_grpc import LockStub
from kvstore.rpc import make_channel
from tests.support.workloads.base import OUTAGES, Workload, persistently

BLOCKING_SHARE: Final = 0.1

Holder = Session | Lock | Election


@final
class Locks(Workload):
    name = "locks"
    marks = ("lock_held", "lock_lost", "lock_timed_out", "lock_shared", "lock_lost_while_blocked")

    async def run(self) -> None:
        self.tokens = Counter[str]()  # the highest fencing token of each lock
        # For each lock, a holder's token and the true time at which its `is_lost` was false after a block. In the
        # simulator, the other programs get to that time only later.
        self.beliefs: dict[str, tuple[int, float]] = {}
        self.arrivals: dict[bytes, int] = {}  # the create revision with which each key was first seen in its queue
        self.ways = self.rng.sample([Contender.lock, Contender.lock_alone, Contender.elect, Contender.elect_alone], 2)
        self.ways.append(Contender.share)
        self.ways += [Contender.lock_by_rpc, Contender.campaign_by_rpc] * self.rng.choice([1, 1, 3])
        self._names = ["locks/a", "locks/a1"]  # one name is a prefix of the other
        self._observed = (0, 0)  # the create and mod revisions of the first lock's holder
        for number in range(3):
            self.testbed.supervise(f"contender{number}", self._contend)
        self.testbed.supervise("observer", self._observe)

    async def _contend(self) -> None:
        client = self.client()
        await asyncio.gather(*(Contender(self, client, name).run() for name in self._names))
        await asyncio.Event().wait()  # the client stays open, so that a session that has leaked keeps its key

    async def _observe(self) -> None:
        election = self.client().election(self._names[0])

        async def follow() -> None:
            async for kv in election.observe():
                revisions = (kv.create_revision, kv.mod_revision)
                self.expect(
                    revisions >= self._observed, f"an election's observer has gone back\n{kv} after {self._observed}"
                )
                self._observed = revisions

        await persistently(follow)

    async def check(self) -> None:
        client = self.client()

        async def queued() -> object:
            return (await client.get("locks/", prefix=True)).kvs

        async def unobserved() -> object:
            return self._observed[0] < lock.revision and "the observer has not seen the last holder"

        await self.until_none(queued)
        async with client.lock(self._names[0]) as lock:
            await self.until_none(unobserved)


@final
class Contender:
    def __init__(self, workload: Locks, client: Client, name: str) -> None:
        self._workload = workload
        self._testbed = workload.testbed
        self._rng = workload.rng
        self._expect = workload.expect
        self._client = client
        self._name = name
        self._ttl = self._rng.choice([3, 3, 10])
        self._settings = self._testbed.client_settings(workload.name)
        self._channels = cycle([make_channel(endpoint) for endpoint in self._settings["endpoints"]])
        self._copies = self._rng.choice([1, 2, 3, 3])
        self._metadata: list[tuple[str, str]] = []

    async def run(self) -> None:
        while not self._testbed.is_stopping:
            try:
                async with self._client.session(self._ttl) as session:
                    with suppress(*OUTAGES):
                        await self._workload.think(2)
                        await self._rng.choice(self._workload.ways)(self, session)
                    if session.is_lost:
                        raise SessionExpired("the session is lost")
            except SessionLeaseNotFound:
                pass  # Unlike a renewal, a grant can wait behind data, and so expire before its session opens.
            except (SessionExpired, NotLeader) as error:
                self._expect(not self._testbed.is_gentle, f"a session was lost without a cause: {error!r}")
            except OUTAGES:
                await asyncio.sleep(0.5)

    async def _hold(self, holder: Holder, key: bytes, token: int = 0, acquired_at: int = 0) -> None:
        """Hold the lock for a while. Not every call returns its fencing token, and the revision of its acquisition."""
        tokens = self._workload.tokens
        self._testbed.note(f"{key!r} holds with the token {token}")
        self._workload.mark("lock_held")
        tokens[self._name] = max(tokens[self._name], token)
        believer, until = self._workload.beliefs.get(self._name, (0, 0.0))
        is_beside_believer = believer < token and self._testbed.now() < until and "drift" not in self._testbed.faults
        self._expect(
            not is_beside_believer, f"a blocked holder has lost its lock, but `is_lost` is false\n{key!r} holds"
        )
        with suppress(Compacted):
            token = await self._check_queue(holder, key, token, acquired_at)
        if token and not self._testbed.is_gentle and self._rng.random() < BLOCKING_SHARE:
            self._block(holder, token)
        for _ in range(self._rng.choice([1, 2, 5, 30])):
            if 0 < token < tokens[self._name]:
                await self._expect_loss(holder, f"{key!r} holds with {token}, and another with {tokens[self._name]}")
            await asyncio.sleep(0.1)
        await self._check_queue(holder, key, token)
        self._testbed.note(f"{key!r} releases")

    def _block(self, holder: Holder, token: int) -> None:
        until = self._testbed.block(self._rng.choice([1, 5]))
        if holder.is_lost:
            self._workload.mark("lock_lost_while_blocked")
        else:
            self._workload.beliefs[self._name] = (token, until)

    async def _check_queue(self, holder: Holder, key: bytes, token: int, revision: int = 0) -> int:
        """Check that the holder's key is the oldest, and return its fencing token."""
        read = partial(self._client.get, f"{self._name}/", prefix=True, revision=revision)
        reading = asyncio.ensure_future(persistently(read))
        # A holder that is cut off must learn of its loss without a response.
        while (await asyncio.wait([reading], timeout=0.1))[1]:
            if 0 < token < self._workload.tokens[self._name]:
                await self._expect_loss(holder, f"{key!r} holds beside a later holder")
        queue = {kv.key: kv.create_revision for kv in reading.result().kvs}
        self._workload.arrivals = queue | self._workload.arrivals
        if key in queue or revision:
            token = token or queue.get(key, 0)
            is_oldest = token == queue.get(key) == min(queue.values(), default=0)
            self._expect(is_oldest, f"{key!r} holds a lock out of turn\ntoken {token}, queue {queue}")
        else:
            lease = await self._client.lease_time_to_live(int(key.rpartition(b"/")[2], 16))
            self._expect(lease.ttl <= 0, f"{key!r} was deleted while it held its lock")
            await self._expect_loss(holder, f"{key!r} has expired")
        return token

    async def _expect_loss(self, holder: Holder, event: str) -> None:
        await asyncio.sleep(0.01)  # after a pause, the client's timers must have their turn
        self._expect(holder.is_lost or "drift" in self._testbed.faults, f"{event}, but `is_lost` is false")
        self._expect(not self._testbed.is_gentle, f"{event} without a cause")
        self._workload.mark("lock_lost")

    async def _check_release(self, session: Session) -> None:
        kvs = (await self._client.get(f"{self._name}/{session.lease:x}")).kvs
        self._expect(not kvs or session.is_lost, f"a contender has left its key in the queue\n{kvs}")

    async def lock_alone(self, _: Session) -> None:
        async with self._client.lock(self._name, ttl=self._ttl) as lock:
            arrival = self._workload.arrivals.get(lock.key, lock.revision)
            self._expect(arrival == lock.revision, f"{lock.key!r} has lost its position {arrival} in the queue")
            await self._hold(lock, lock.key, lock.revision, lock.header.revision)

    async def elect_alone(self, _: Session) -> None:
        """The candidate may be cancelled while it resigns."""
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit, self._client.election(self._name, ttl=self._ttl) as election:
                await election.campaign("candidate")
                await self._hold(election, election.key, election.revision)
                limit.reschedule(asyncio.get_running_loop().time() + self._rng.choice([0, 0.002, 0.5]))

    async def share(self, session: Session) -> None:
        """Three tasks share a lock object, a session, or both. Even after a loss, only one of them is inside."""
        shares_session, shares_object = self._rng.choice([(True, False), (False, True), (True, True)])
        new_lock = partial(self._client.lock, self._name, self._ttl, session=session if shares_session else None)
        shared_lock = new_lock(timeout=self._rng.choice([0.5, None, None]))
        inside: list[int] = []

        async def take_turn() -> None:
            with suppress(LockTimeout, TimeoutError):
                async with (
                    asyncio.timeout(self._rng.choice([0.002, 0.5, None, None, None])) as limit,
                    shared_lock if shares_object else new_lock() as lock,
                ):
                    limit.reschedule(None)
                    self._expect(not inside, f"two tasks that share a lock or a session are inside\n{inside}")
                    self._workload.mark("lock_shared")
                    inside.append(lock.revision)
                    try:
                        await self._hold(lock, lock.key, lock.revision, lock.header.revision)
                    finally:
                        inside.pop()

        for outcome in await asyncio.gather(*(take_turn() for _ in range(3)), return_exceptions=True):
            if outcome is not None:
                raise outcome
        await self._check_release(session)

    # These recipes use their session twice, so that the cleanup after one call can meet the next call's key.

    async def lock(self, session: Session) -> None:
        for timeout in (self._rng.choice([0, 0.5, None]), None):
            try:
                async with self._client.lock(self._name, session=session, timeout=timeout) as lock:
                    await self._hold(lock, lock.key, lock.revision, lock.header.revision)
            except LockTimeout:
                self._workload.mark("lock_timed_out")
            await self._check_release(session)

    async def elect(self, session: Session) -> None:
        for timeout in (self._rng.choice([0.002, 0.5, None]), None):
            with suppress(TimeoutError):
                async with self._client.election(self._name, session=session) as election:
                    await asyncio.wait_for(election.campaign("candidate"), timeout)
                    await self._hold(session, election.key, election.revision)
                    is_replaced = election.revision < self._workload.tokens[self._name]
                    await election.proclaim("leaving")
                    self._expect(not is_replaced, f"{election.key!r} has proclaimed after a later leader's election")
            await self._check_release(session)

    # The RPCs use their session once, because an Unlock of unknown outcome may delete its key at any later time.

    async def lock_by_rpc(self, session: Session) -> None:
        request = lock_pb.LockRequest(name=self._name.encode(), lease=session.lease)
        response = await self._hedge(session, LockStub, "Lock", request)
        await self._hold(session, response.key, acquired_at=response.header.revision)
        await self._repeat(session, LockStub, "Unlock", lock_pb.UnlockRequest(key=response.key))

    async def campaign_by_rpc(self, session: Session) -> None:
        request = election_pb.CampaignRequest(name=self._name.encode(), lease=session.lease, value=b"candidate")
        leader = (await self._hedge(session, ElectionStub, "Campaign", request)).leader
        await self._hold(session, leader.key, leader.rev)
        await self._repeat(session, ElectionStub, "Proclaim", election_pb.ProclaimRequest(leader=leader, value=b"bye"))
        await self._repeat(session, ElectionStub, "Resign", election_pb.ResignRequest(leader=leader))

    async def _hedge(self, session: Session, stub: Any, method: str, request: Any) -> Any:
        """Make a call at some members at the same time, and cancel the slower ones."""
        calls = [asyncio.create_task(self._repeat(session, stub, method, request)) for _ in range(self._copies)]
        await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
        finished = [call for call in calls if not call.cancel()]
        return (await asyncio.gather(*finished))[0]

    async def _repeat(self, session: Session, stub: Any, method: str, request: Any) -> Any:
        """Send a request to one member after another, until one of them responds."""
        while not session.is_lost:
            channel = next(self._channels)
            timeout = self._rng.choice([0.5, 10, 10])
            try:
                if self._settings.get("user") and not self._metadata:
                    login = AuthenticateRequest(name=self._settings["user"], password=self._settings["password"])
                    self._metadata = [("token", (await AuthStub(channel).Authenticate(login, timeout=timeout)).token)]
                return await getattr(stub(channel), method)(request, timeout=timeout, metadata=self._metadata)
            except AioRpcError as error:
                self._testbed.note(f"{method} of {session.lease:x} fails: {error.details()}")
                if "auth" in str(error.details()):
                    self._metadata = []
            await self._workload.think(0.2)
        raise SessionExpired("the session is lost")
