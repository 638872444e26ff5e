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
from tests.sim.probes import Probes
from tests.sim.scripted_cluster import simulate, start

COSTLY = b"a costly value"
PUTS_PER_SECOND = 200
CALLERS = 900
STORM_SECONDS = 6


def make_apply_costly(member: Member) -> None:
    async def compute(entries: list[Entry]) -> None:
        for _ in range(sum(entry.data.count(COSTLY) for entry in entries)):
            member.process.be_busy(1000 * MILLISECOND // PUTS_PER_SECOND)
            await asyncio.sleep(0)

    member.before_apply = compute


async def storm(targets: slice, world: World) -> None:
    leader, *followers = await start(world.members)
    term = leader.term
    members = [*followers, leader]
    for member in members:
        make_apply_costly(member)
    bystander = Probes(world)
    bystander.add_programs(members[0])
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
    assert (bystander.failures, leader.leads, leader.term) == ([], True, term)
    assert len(stored) >= 0.7 * PUTS_PER_SECOND * STORM_SECONDS
    assert [member for member in members if member.server.waiting_room.overloaded_by] == flooded


@pytest.mark.slow
@pytest.mark.parametrize("targets", [slice(1, 2), slice(3)], ids=["another follower", "all members"])
def test_greedy_client_slows_only_itself(targets: slice) -> None:
    simulate(partial(storm, targets))
