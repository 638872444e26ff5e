"""Tests what a task does after it has been cancelled, when `Task.cancelling` is no longer 0."""

import asyncio
from contextlib import suppress

import pytest

from kvstore.client import Client
from kvstore.client.errors import Unavailable
from kvstore.tasks import App, Worker
from kvstore.tasks.workflows import step
from tests.sim.scripted_cluster import simulate, start, until

pytestmark = pytest.mark.slow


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


def test_call_in_a_cleanup_is_told_that_its_client_was_closed():
    async def script(world):
        [member] = await start(world.members)

        async def work():
            try:
                await asyncio.Event().wait()
            finally:
                with pytest.raises(Unavailable, match="closed"):
                    await client.put("cleaned", "up")
                told.set()

        told = asyncio.Event()
        async with Client(member.address) as client:
            await client.put("connected")
            member.process.pause()
            working = asyncio.create_task(work())
            await asyncio.sleep(0)
            working.cancel()
            await asyncio.sleep(0.1)
        await until(told.is_set)

    simulate(script, members=1)


@pytest.mark.parametrize("is_shared", [False, True])
def test_leader_that_is_cancelled_while_it_resigns_leaves_nothing(is_shared):
    async def script(world):
        [member] = await start(world.members)
        async with Client(member.address) as client, client.session() as session:

            async def lead():
                async with client.election("jobs", session=session if is_shared else None) as election:
                    await election.campaign("first")
                    world.tcp.reset(member.process)  # so that the resignation is not sent at once
                    await asyncio.sleep(0.1)
                    world.loop.call_soon(leading.cancel)

            leading = asyncio.create_task(lead())
            await asyncio.wait([leading])
            assert leading.cancelled()
            await asyncio.sleep(1)
            assert await client.election("jobs").leader() is None
            assert list((await client.leases()).ids) == [session.lease]

    simulate(script, members=1)


def test_release_ends_when_its_client_is_closed():
    async def script(world):
        [member] = await start(world.members)
        async with Client(member.address, timeout=1) as client:
            with suppress(TimeoutError):
                async with asyncio.timeout(1), client.lock("jobs"):
                    member.process.pause()
        await asyncio.sleep(5)
        assert not [task for task in asyncio.all_tasks() if task.get_coro().__name__ == "clean_up"]

    simulate(script, members=1)


async def by_wait_for():
    await asyncio.wait_for(asyncio.sleep(60), 1)


async def by_timeout():
    async with asyncio.timeout(1):
        await asyncio.sleep(60)


@pytest.mark.parametrize("time_out", [by_wait_for, by_timeout])
def test_compensation_goes_on_after_a_timeout(time_out):
    async def script(world):
        [member] = await start(world.members)
        app = App(member.address)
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
                    await time_out()
                await step(note, "refunded")

        world.loop.root.spawn(Worker(app).run())
        run = await app.submit(order)
        await asyncio.sleep(1)
        await run.cancel()
        await until(lambda: done == ["paid", "refunded"])

    simulate(script, members=1)


async def fail_in_a_task_group():
    async def fail():
        await asyncio.sleep(0.01)
        raise ValueError("no stock")

    async with asyncio.TaskGroup() as group:
        group.create_task(fail())


async def cancel_itself():
    asyncio.current_task().cancel()
    await asyncio.sleep(1)


async def cancel_itself_and_raise():
    asyncio.current_task().cancel()
    raise ValueError("no stock")


@pytest.mark.parametrize("fail", [fail_in_a_task_group, cancel_itself, cancel_itself_and_raise])
def test_step_that_its_own_code_has_cancelled_is_retried(fail):
    async def script(world):
        [member] = await start(world.members)
        world.expected_errors.append("other code has cancelled the asyncio task of a step")
        app = App(member.address)
        tries = []

        async def reserve() -> int:
            tries.append(1)
            if len(tries) == 1:
                await fail()
            return len(tries)

        @app.workflow(name="order")
        async def order() -> int:
            return await step.using(retries=1)(reserve)

        world.loop.root.spawn(Worker(app).run())
        run = await app.submit(order)
        assert await run.result(timeout=30) == 2

    simulate(script, members=1)


@pytest.mark.parametrize("is_one_by_one", [False, True])
def test_step_that_is_cancelled_together_with_its_worker_has_not_failed(is_one_by_one):
    async def script(world):
        [member] = await start(world.members)
        app = App(member.address)
        steps = []

        async def reserve() -> None:
            steps.append(asyncio.current_task())
            await asyncio.sleep(60 if len(steps) == 1 else 0)

        @app.workflow(name="order")
        async def order() -> None:
            await step.using(retries=0)(reserve)

        worker = world.loop.root.spawn(Worker(app).run())
        run = await app.submit(order)
        await until(lambda: steps)
        for task in (*steps, worker):
            task.cancel()
            if is_one_by_one:
                await asyncio.wait([task])
        await asyncio.sleep(1)
        world.loop.root.spawn(Worker(app).run())
        await run.result(timeout=60)
        assert len(steps) == 2

    simulate(script, members=1)
