"""Tests retries around the end of a cancelled task that holds its key."""

import asyncio
from contextlib import aclosing

import pytest

from kvstore.client import Client
from kvstore.client.errors import PreconditionFailed
from kvstore.pb.tasks_pb2 import Task
from raft.testing.loop import MILLISECOND
from tests.sim.scripted_cluster import simulate, start


def test_refused_retry_has_no_effect():
    async def script(world):
        [member] = await start(world.members)
        async with Client(member.address) as client:
            tasks = client.tasks
            await tasks.submit([Task(id="import", queue="imports", name="import", key="ann")])
            async with aclosing(aiter(tasks.work((await client.lease_grant(60)).id, ["imports"], 1))) as stream:
                [attempt] = (await anext(stream)).attempts
                await tasks.cancel("import")
                calls = tasks.fail("import", attempt.token, "stopped"), tasks.retry("import")
                _, outcome = await asyncio.gather(*calls, return_exceptions=True)
                assert isinstance(outcome, Exception) == ((await tasks.get("import")).state == "cancelled")

    simulate(script, members=1, client_grain=5 * MILLISECOND)


def test_lagging_member_judges_a_retry_by_what_was_acknowledged():
    async def script(world):
        leader, follower, _ = await start(world.members)
        async with Client(leader.address) as client, Client(follower.address) as lagging:
            tasks = client.tasks
            await lagging.tasks.submit([Task(id="import", queue="imports", name="import", key="ann")])
            async with aclosing(aiter(tasks.work((await client.lease_grant(60)).id, ["imports"], 1))) as stream:
                [attempt] = (await anext(stream)).attempts
                follower.delay_apply(0.3)
                await tasks.cancel("import")
                with pytest.raises(PreconditionFailed, match="still stopping"):
                    await lagging.tasks.retry("import")
                follower.delay_apply(0.3)
                await tasks.fail("import", attempt.token, "stopped")
                await lagging.tasks.retry("import")
                assert (await tasks.get("import")).state == "running"

    simulate(script)
