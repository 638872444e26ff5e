"""Tests timeouts that expire while a cancelled task cleans up."""

import asyncio
from contextlib import suppress

import pytest

from kvstore.client import Client
from kvstore.tasks import App, Worker
from kvstore.tasks.workflows import step
from tests.sim.scripted_cluster import simulate, start, until


def test_cancelled_task_fails_over_in_its_cleanup():
    async def script(world):
        leader, follower, _ = await start(world.members)
        follower.process.pause()

        async def work():
            try:
                await asyncio.Event().wait()
            finally:
                await client.put("cleaned", "up")

        async with Client([follower.address, leader.address]) as client:
            working = asyncio.create_task(work())
            await asyncio.sleep(0)
            working.cancel()
            await asyncio.wait([working])
            assert (await client.get("cleaned")).value == b"up"

    simulate(script)


@pytest.mark.parametrize("defaults", [None, "0.6"])
def test_compensation_goes_on_after_a_timeout(defaults):
    async def script(world):
        [member] = await start(world.members)
        app = App(member.address, defaults=defaults)
        done = []

        async def note(what: str) -> None:
            done.append(what)

        @app.workflow(name="order")
        async def order() -> None:
            try:
                await step(note, "paid")
                await asyncio.sleep(3600)
            finally:
                with suppress(TimeoutError):
                    await asyncio.wait_for(asyncio.sleep(60), 1)
                await step(note, "refunded")

        world.loop.root.spawn(Worker(app).run())
        run = await app.submit(order)
        await asyncio.sleep(1)
        await run.cancel()
        await until(lambda: done == ["paid", "refunded"])

    simulate(script, members=1)
