"""Tests lease renewals in a simulated cluster whose leader is slow to apply."""

import asyncio

import pytest

from kvstore.pb.command_pb2 import LeaseCheckpoints, LeaseRevoke
from kvstore.pb.rpc_pb2 import LeaseCheckpoint, LeaseGrantRequest, LeaseGrantResponse
from kvstore.store.state.command import Op
from tests.sim.member.member import Member
from tests.sim.member.raw.leases import keep_alive
from tests.sim.member.raw.records import LeaseLog
from tests.sim.member.world import World
from tests.sim.scripted_cluster import simulate, start

pytestmark = pytest.mark.slow

TTL = 60


async def write(member: Member, op: Op, request: LeaseGrantRequest | LeaseRevoke | LeaseCheckpoints) -> bytes:
    result = await member.spawn(member.server.replica.propose_one(op, request.SerializeToString()))
    return result.body


async def grant(member: Member, id_: int = 0) -> int:
    return LeaseGrantResponse.FromString(await write(member, Op.LEASE_GRANT, LeaseGrantRequest(ID=id_, TTL=TTL))).ID


async def change_lease(member: Member, change: str, lease: int) -> int:
    if change == "grant":
        return await grant(member)
    if change == "grant with id":
        return await grant(member, 7)
    if change == "checkpoint":  # the leader's lessor has not proposed it, as with the checkpoint of a former leader
        checkpoint = LeaseCheckpoint(ID=lease, remaining_TTL=1)
        await write(member, Op.LEASE_CHECKPOINT, LeaseCheckpoints(checkpoints=[checkpoint], term=member.term))
    else:
        await write(member, Op.LEASE_REVOKE, LeaseRevoke(ids=[lease], term=member.term if change == "expiry" else 0))
    return lease


@pytest.mark.parametrize(
    ("change", "ttl"), [("revoke", 0), ("expiry", 0), ("grant", TTL), ("grant with id", TTL), ("checkpoint", TTL)]
)
def test_only_the_lease_that_an_unapplied_entry_changes_waits_for_apply(change: str, ttl: int) -> None:
    async def script(world: World) -> None:
        def renew(lease: int) -> list[asyncio.Task[int | None]]:
            log = LeaseLog(lease, TTL, granted=0.0)
            return [asyncio.create_task(keep_alive(world, log, member)) for member in (leader, follower)]

        leader, follower, _ = await start(world.members)
        await asyncio.sleep(3)  # the members finish their own first writes
        bystander = await grant(leader)
        lease = await grant(leader)
        applied = leader.server.store.applied_index
        leader.delay_apply(0.8)
        changed = renew(await change_lease(follower, change, lease))

        for _ in range(2):  # together with the changed lease, and then after it
            assert await asyncio.gather(*renew(bystander)) == [TTL, TTL]
        assert leader.server.store.applied_index == applied
        assert not any(renewal.done() for renewal in changed)
        assert await asyncio.gather(*changed) == [ttl, ttl]

    simulate(script)
