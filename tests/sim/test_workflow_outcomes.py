"""Compares a run on real workers and a whole member with plain asyncio.

tests/sim/properties/test_workflows.py does that for many more programs, with a stand-in for both.
"""

import asyncio
from itertools import count

from kvstore.tasks import App, Worker
from kvstore.tasks import workflows as wf
from raft.testing.loop import Process
from tests.sim.scripted_cluster import simulate, start


async def work(label: str, seconds: float) -> str:
    await asyncio.sleep(seconds)
    return label


async def program(step, pause):
    """Each part is a race that the branch which starts first loses. A replay must have the same winner."""
    events = []

    async def branch(label, seconds):
        events.append(await step(work, label, seconds))

    await asyncio.gather(branch("gather slow", 1), branch("gather fast", 0.2))
    await pause()

    tasks = [asyncio.create_task(branch("wait slow", 5)), asyncio.create_task(branch("wait fast", 0.2))]
    _, [loser] = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    loser.cancel()
    await pause()

    for seconds in (5, 0.2):
        try:
            async with asyncio.timeout(1):
                await branch(f"in time after {seconds}", seconds)
        except TimeoutError:
            events.append("late")
    await pause()
    return events


def test_run_has_the_outcome_of_plain_asyncio_although_its_workers_crash():
    async def script(world):
        [member] = await start(world.members)
        crashed = set()

        def new_app():
            app = App(member.address)

            async def crash_once(number: int) -> None:
                if number not in crashed:
                    crashed.add(number)
                    world.loop.root.call_soon(replace_worker, world.loop.current)
                    await asyncio.Event().wait()

            @app.workflow(name="races", retries=10, backoff=0.1)
            async def races():
                numbers = count()

                async def pause():
                    await wf.sleep(2)
                    await wf.step(crash_once, next(numbers))

                return await program(wf.step, pause)

            return app

        async def run_worker():
            await Worker(new_app(), ttl=2).run()

        def replace_worker(process=None):
            if process:
                process.kill()
                world.tcp.reset(process)
            Process(world.loop, f"worker{len(crashed)}").spawn(run_worker())

        replace_worker()
        async with new_app() as app:
            handle = await app.submit(app.functions["races"])
            expected = await program(lambda function, *arguments: function(*arguments), lambda: asyncio.sleep(0))
            assert await handle.result(60) == expected
        assert len(crashed) == 3

    simulate(script, members=1)
