"""Tests a prefetched task with `retries=0`, whose start the worker's member cannot store."""

import asyncio

from kvstore.tasks import App, Worker
from tests.sim.scripted_cluster import simulate, start, until


def test_task_does_not_start_until_its_start_is_stored():
    async def script(world):
        leader, follower, _ = await start(world.members)
        links = [(follower.id, leader.id)]
        app = App(follower.address)
        started = []

        @app.task(name="charge", retries=0)
        async def charge():
            if not started:
                world.network.cut(links)
            started.append(world.loop.now)

        await app.client.tasks.submit([charge.task(), charge.task()])
        world.loop.root.spawn(Worker(app, concurrency=1, prefetch=1).run())
        await asyncio.sleep(4)
        assert len(started) == 1
        world.network.mend(links)
        await until(lambda: len(started) == 2)

    simulate(script)
