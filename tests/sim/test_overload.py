"""Runs whole members in virtual time beside a greedy client, whose puts take longer to apply than to send."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from kvstore.errors import KvError
from kvstore.pb.rpc_pb2 import PutRequest
from raft.testing.loop import MILLISECOND
from raft.types import Entry
from tests.sim.member.member import Member
from tests.sim.member.world import World
from tests.sim.sick.programs import Programs, addresses_from, raise_feature_level
from tests.sim.sick.scenarios import leader_of, simulate, start_members

COSTLY = b"a costly value"
PUTS_PER_SECOND = 200
CALLERS = 900
STORM_SECONDS = 6


def make_apply_costly(member: Member) -> None:
    machine = member.server.node._state_machine
    apply = machine.apply

    async def compute(entries: list[Entry]) -> None:
        for _ in range(sum(entry.data.count(COSTLY) for entry in entries)):
            member.process.be_busy(1000 * MILLISECOND // PUTS_PER_SECOND)
            await asyncio.sleep(0)
        await apply(entries)

    machine.apply = compute


async def storm(targets: slice, world: World) -> None:
    await start_members(world)
    await raise_feature_level(world)
    leader = leader_of(world)
    term = leader.term
    members = sorted(world.members, key=lambda member: member is leader)
    for member in members:
        make_apply_costly(member)
    bystander = Programs(world, "bystander", addresses_from(world, members[0]))
    await asyncio.sleep(1)
    stored = []

    async def keep_putting(member: Member) -> None:
        request = PutRequest(key=b"greedy", value=COSTLY).SerializeToString()
        while True:
            with suppress(KvError):
                stored.append(await member.link.call("/etcdserverpb.KV/Put", request, timeout=60))

    flooded = members[targets]
    callers = [asyncio.create_task(keep_putting(flooded[number % len(flooded)])) for number in range(CALLERS)]
    await asyncio.sleep(STORM_SECONDS)
    for caller in callers:
        caller.cancel()
    pauses = bystander.longest_pauses()
    assert pauses.pop("lock") <= 4, "taking a lock needs two writes"
    assert max(pauses.values()) <= 2, pauses
    assert (bystander.failures, bystander.lost_locks, leader_of(world).term) == ([], 0, term)
    assert len(stored) >= 0.7 * PUTS_PER_SECOND * STORM_SECONDS
    assert [member for member in members if member.server.waiting_room.overloaded_by] == flooded


@pytest.mark.slow
@pytest.mark.parametrize("targets", [slice(1, 2), slice(3)], ids=["another follower", "all members"])
def test_greedy_client_slows_only_itself(targets: slice) -> None:
    assert simulate("storm", partial(storm, targets), seed=1, size=3, trace=None).violation == ""
