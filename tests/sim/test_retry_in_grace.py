"""Tests a retry that shares a log entry with the end of its cancelled task."""

import asyncio
from contextlib import aclosing

from kvstore.client import Client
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
