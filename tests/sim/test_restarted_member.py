"""Tests what a member of a larger cluster serves after a power cut, before it has a leader."""

import asyncio

import pytest

from kvstore.client import Client
from tests.sim.scripted_cluster import simulate, start, until


@pytest.mark.parametrize("position", [0, 1], ids=["leader", "follower"])
def test_restarted_member_has_what_it_served_shortly_before_its_crash(position):
    async def script(world):
        member = (await start(world.members))[position]
        async with Client(member.address) as client:
            for value in (b"old", b"new"):
                await client.put("key", value)
            assert (await client.get("key", serializable=True)).value == b"new"
        # The commit index is saved at the second tick, which may be late, and then needs an fsync.
        await asyncio.sleep(2.5 * world.options.heartbeat_ms / 1000)
        for each in world.members:
            each.kill(power=True)

        member.start()
        await until(lambda: member.serves)
        async with Client(member.address) as client:
            assert (await client.get("key", serializable=True)).value == b"new"

    simulate(script)
