"""Tests a new member that is killed while it initialises its data directory."""

import asyncio
from dataclasses import replace

import pytest

from kvstore.client import Client
from kvstore.store.data.identity import read_identity, write_identity
from tests.sim.scripted_cluster import simulate, start

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_added_by_hand", [True, False])
@pytest.mark.parametrize("seconds", [0, 0.005], ids=["before the flush", "during the flush"])
def test_member_joins_at_its_next_start(is_added_by_hand, seconds):
    async def script(world):
        [first] = await start(world.members)
        new = world.make_member(2, joins=[first])
        if is_added_by_hand:
            async with Client(first.address) as client:
                await client.member_add([new.url], learner=True)
        else:
            new.config = replace(new.config, join=(first.url,))
        world.join(new)
        while not (new.config.data_dir / "CURRENT").exists():
            await asyncio.sleep(0.0001)
        await asyncio.sleep(seconds)
        assert new.server is None
        new.kill(power=True)
        await start([new])
        assert len(first.server.replica.cluster.members()) == 2

    simulate(script, members=1)


def test_member_that_began_a_cluster_of_its_own_keeps_none_of_its_rows():
    async def script(world):
        [first] = await start(world.members)
        new = world.make_member(2, joins=[])
        new.config = replace(new.config, initial_cluster_state="new")
        world.join(new)
        await asyncio.sleep(0.005)
        assert new.server is None
        new.kill(power=False)
        new.config = replace(new.config, join=(first.url,))
        await start([new])
        await asyncio.sleep(1)
        assert new.server.replica.cluster.members() == first.server.replica.cluster.members()

    simulate(script, members=1)


def test_data_beside_the_identity_of_an_interrupted_start_is_refused():
    async def script(world):
        [member] = await start(world.members)
        member.kill(power=False)
        path = member.config.data_dir
        write_identity(path, replace(read_identity(path), bootstrapped=False))
        await start([member])

    with pytest.raises(AssertionError, match=r"BootstrapError.*has data"):
        simulate(script, members=1)
