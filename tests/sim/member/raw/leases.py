"""Simulated clients that hold leases, and a check of when the leases expired.

A holder is granted a lease, attaches keys to it, keeps it alive for a while, and then revokes it or lets it expire.
After a successful keep-alive, the lease must last for its TTL from the time of the request, as the fastest clock
measures it. Once any member has applied the lease's revocation, no later keep-alive may renew it.
"""

import asyncio
from typing import Any, Final, final

from kvstore.pb import rpc_pb2 as pb
from raft.testing.loop import SECOND
from tests.sim.member.member import Member
from tests.sim.member.raw.base import RawWorkload
from tests.sim.member.raw.checks import Truth
from tests.sim.member.raw.client import Client
from tests.sim.member.raw.records import LeaseLog
from tests.sim.member.world import World, until
from tests.support.consistency.history import LOW

_TIMEOUT_SECONDS: Final = 2.0  # how long to wait for a keep-alive response


class Leases(RawWorkload):
    name = "leases"
    excludes = RawWorkload.excludes | {"gentle"}  # it delays the leader's apply

    async def run(self) -> None:
        await asyncio.gather(*(Holder(self.world, number).run() for number in range(1, 6)))

    async def check(self) -> None:
        world = self.world
        ids = {asked.request.ID for asked in world.history.operations if asked.kind == "grant"}

        def has_none(member: Member) -> bool:
            is_current = member.serves and member.server.store.applied_index == max(world.log)
            return is_current and ids.isdisjoint(member.server.leases.lessor._leases)

        await until(lambda: all(map(has_none, world.members)))
        truth = Truth(world.log, world.is_raw)
        world.complain(*check_leases(world.leases, truth, world.applied_at, world.gone_at, world.options.clock_error))


@final
class Holder:
    def __init__(self, world: World, number: int) -> None:
        self._world = world
        self._rng = world.options.stream(f"holder {number}")
        self._client = Client(world, 500 + number)
        self._number = number

    async def run(self) -> None:
        world = self._world
        rng = self._rng
        count = 0
        while not world.calm:
            count += 1
            await self._hold(1000 * self._number + count)
            await asyncio.sleep(rng.random())

    async def _hold(self, lease: int) -> None:
        world = self._world
        rng = self._rng
        asked = self._client.ask(
            "grant", rng.choice(world.members), pb.LeaseGrantRequest(ID=lease, TTL=rng.between(1, 4))
        )
        response = await self._client.finish(asked, "LeaseGrant", pb.LeaseGrantResponse, service="Lease")
        if response is None:
            return
        log = LeaseLog(lease, response.TTL, asked.invoked)
        world.leases.append(log)
        for number in range(rng.between(1, 3)):
            key = LOW + f"lease/{lease}/{number}".encode()
            put = pb.PutRequest(key=key, value=self._client.value(), lease=lease)
            await self._client.finish(
                self._client.ask("lease put", rng.choice(world.members), put), "Put", pb.PutResponse
            )
        for _ in range(rng.below(8)):
            if world.calm:
                break
            # Usually renew in time, but sometimes just as the lease expires.
            late = rng.chance(0.25)
            await asyncio.sleep(log.ttl * (0.95 + 0.25 * rng.random() if late else rng.random() / 2))
            if await keep_alive(world, log, rng.choice(world.members)) == 0:
                world.mark("keep_alive_too_late")
                return
        if rng.chance(0.2):
            listed = self._client.ask("leases", rng.choice(world.members), pb.LeaseLeasesRequest())
            listed.stale = True  # every member responds from its own state, as in etcd
            await self._client.finish(listed, "LeaseLeases", pb.LeaseLeasesResponse, service="Lease")
        if rng.chance(0.4):
            # A follower then acknowledges the revocation before the leader has applied it.
            for member in world.members:
                if member.leads and not world.calm:
                    member.delay_apply(world.options.election_timeout / SECOND / 4)
            revoke = self._client.ask("revoke", rng.choice(world.members), pb.LeaseRevokeRequest(ID=lease))
            if await self._client.finish(revoke, "LeaseRevoke", pb.LeaseRevokeResponse, service="Lease") is not None:
                log.revoked = revoke.returned
                world.mark("lease_revoked")
                await keep_alive(world, log, rng.choice(world.members))


async def keep_alive(world: World, log: LeaseLog, member: Member) -> int | None:
    """Renew a lease. Return the TTL, or None if there is no response."""
    loop = world.loop
    answer: asyncio.Future[bytes] = loop.create_future()
    asked = loop.now
    stream = member.link.open("/etcdserverpb.Lease/LeaseKeepAlive", {}, answer.set_result)
    stream.write(pb.LeaseKeepAliveRequest(ID=log.id).SerializeToString())
    await asyncio.wait([answer, stream.ended], timeout=_TIMEOUT_SECONDS, return_when=asyncio.FIRST_COMPLETED)
    stream.cancel()
    if not answer.done():
        return None
    ttl = pb.LeaseKeepAliveResponse.FromString(answer.result()).TTL
    if not member.leads:
        world.mark("keep_alive_forwarded")
    log.alive.append((asked / SECOND, loop.now / SECOND, ttl))
    return ttl


def check_leases(
    leases: list[LeaseLog], truth: Truth, applied_at: dict[int, int], gone_at: dict[int, int], clock_error: float
) -> list[str]:
    """Check that each lease ended exactly once, did not expire early, and was not renewed afterwards.

    `applied_at` says when each index was first applied, and `gone_at` when each lease first disappeared, in
    nanoseconds.
    """
    complaints = []
    for log in leases:
        who = f"lease {log.id} of {log.ttl} s"
        ends = truth.lease_ends.get(log.id, [])
        if log.id not in truth.granted:
            complaints.append(f"{who} was granted, but is not in the log")
        if len(ends) > 1:
            complaints.append(f"{who} ended {len(ends)} times: {ends}")
        end: Any = ends[0] if ends else None
        ended = gone_at[log.id] / SECOND if log.id in gone_at else float("inf")
        if end is not None:
            ended = min(ended, applied_at[end[0]] / SECOND)
        if end is None or end[1]:  # the lease expired, or disappeared without a log entry
            renewed = max([log.granted, *[asked for asked, _, ttl in log.alive if ttl > 0]])
            if ended < renewed + log.ttl / (1 + clock_error) - 0.001:
                complaints.append(f"{who} expired at {ended:.3f}, renewed at {renewed:.3f}")
        for asked, answered, ttl in log.alive:
            if ttl > log.ttl:
                complaints.append(f"{who} was renewed to {ttl} s")
            if ttl > 0 and asked > min(ended, log.revoked or ended):
                complaints.append(f"{who} was renewed at {asked:.3f}..{answered:.3f}, after its end at {ended:.3f}")
        if end is None:
            complaints.append(f"{who} never ended")
    return complaints
