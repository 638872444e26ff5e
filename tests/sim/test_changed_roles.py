"""Tests a list that overlaps with a change of roles, for a client that has no token to renew."""

import asyncio

from kvstore.client import Client
from kvstore.queues.services.topics import subscriptions
from tests.sim.scripted_cluster import simulate, start


def test_client_without_a_password_repeats_the_list(monkeypatch):
    async def script(world):
        [member] = await start(world.members)
        async with Client(member.address) as client:
            await client.set_subscription("billing", topic="orders")
            listing = asyncio.create_task(client.tasks.subscriptions())
            for role in ("first", "second"):
                await asyncio.sleep(0.15)
                await client.auth.role_add(role)
            assert [info.name for info in await listing] == ["billing"]

    measure = subscriptions.LagMeter.measure

    async def measure_slowly(*arguments):
        await asyncio.sleep(0.2)
        return await measure(*arguments)

    monkeypatch.setattr(subscriptions.LagMeter, "measure", measure_slowly)
    simulate(script, members=1)
