"""Tests for how long a real worker waits for the thread of a cancelled task or step."""

import asyncio
import time

import pytest

from kvstore.tasks import App, Worker
from kvstore.tasks import workflows as wf
from tests.sim.scripted_cluster import simulate, start, until

pytestmark = pytest.mark.slow

THREAD_SECONDS = 14


async def seconds_until_next(world, app, first, second, starts):
    """Cancel `first` as its thread starts, and return how much later the next function starts."""
    world.loop.root.spawn(Worker(app, concurrency=2).run())
    handle = await app.submit(first)
    await until(lambda: starts)
    await handle.cancel()
    if second:
        await app.submit(second)
    await until(lambda: len(starts) == 2, 2 * THREAD_SECONDS)
    return (starts[1] - starts[0]) / 1e9


@pytest.mark.parametrize("options", [{"key": "ann"}, {"unique_key": "page", "debounce": True}], ids=["key", "debounce"])
@pytest.mark.parametrize(
    ("more", "seconds"),
    [({}, THREAD_SECONDS), ({"id": "same"}, THREAD_SECONDS), ({"run_timeout": 12}, 12), ({"deadline": 12}, 12)],
    ids=["plain", "same id", "run_timeout", "deadline"],
)
def test_cancelled_task_holds_its_key_until_its_function_or_its_time_ends(options, more, seconds):
    async def script(world):
        [member] = await start(world.members)
        app = App(member.address)
        await app.client.tasks.set_queue("default", key_concurrency=1)
        starts = []

        @app.task(name="export")
        def export():
            starts.append(world.loop.now)
            time.sleep(THREAD_SECONDS)

        task = export.using(**options)
        first = task.using(**more)
        second = first if "id" in more else task
        assert seconds - 0.5 <= await seconds_until_next(world, app, first, second, starts) < seconds + 1

    simulate(script, members=1)


@pytest.mark.parametrize(
    ("options", "seconds"),
    [({}, THREAD_SECONDS), ({"grace": 3}, 3), ({"run_timeout": 5}, 5)],
)
def test_compensation_waits_for_an_interrupted_thread(options, seconds):
    async def script(world):
        [member] = await start(world.members)
        app = App(member.address)
        starts = []

        def charge():
            starts.append(world.loop.now)
            time.sleep(THREAD_SECONDS)

        def refund():
            starts.append(world.loop.now)

        @app.workflow(name="order")
        async def order():
            try:
                await wf.step.using(**options)(charge)
            except asyncio.CancelledError:
                await wf.step(refund)
                raise

        # A run learns of its cancellation by a poll in each second.
        assert seconds - 0.01 <= await seconds_until_next(world, app, order, None, starts) < seconds + 1.5

    simulate(script, members=1)
