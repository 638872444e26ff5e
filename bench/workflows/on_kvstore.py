"""Our workflows, for `bench.workflows`: the app for `kvstore worker`, and the caller."""

import asyncio
import time
from contextlib import aclosing
from datetime import timedelta
from typing import Final

from bench.workflows import program
from kvstore.tasks import App
from kvstore.tasks.workflows import child, sleep, step, wait_for

BATCH: Final = 500  # runs in a request
POLL_SECONDS: Final = 0.1

app = App(program.target())


@app.around_worker
def announce() -> None:
    program.say(program.READY)


async def add_one(number: int) -> int:
    return number + 1


async def stall() -> None:
    program.say(program.STALLED)
    await asyncio.sleep(program.STALL_SECONDS)


@app.workflow
async def counting(steps: int) -> int:
    number = 0
    for _ in range(steps):
        number = await step(add_one, number)
    return number


@app.workflow
async def stalling() -> None:
    await step(add_one, 0)
    await step(stall)


@app.workflow
async def sleeping(number: int) -> None:
    await step(add_one, number)
    await sleep(timedelta(days=30))


@app.workflow
async def waiting(steps: int) -> int:
    number = await counting(steps)
    await wait_for("go")
    return number


@App().task(queue="children")  # no worker runs it
async def idle() -> None:
    pass


@app.workflow
async def fanning(count: int) -> int:
    children = [await child(idle) for _ in range(count)]
    return len(await asyncio.gather(*[one.result() for one in children]))


async def fan_in(count: int) -> None:
    """Run a parent whose children finish one at a time, each when the parent is suspended again."""
    tasks = app.client.tasks
    handle = await app.submit(fanning, count)
    lease = (await app.client.lease_grant(3600)).id
    attempts = []
    async with aclosing(aiter(tasks.work(lease, ["children"], count))) as stream:
        while len(attempts) < count:
            attempts += (await anext(stream)).attempts
        for attempt in attempts:
            while (await handle.info()).state != "delayed":  # noqa: ASYNC110
                await asyncio.sleep(0.002)
            await tasks.complete(attempt.task.id, attempt.token)
    await app.client.lease_revoke(lease)
    if (result := await handle.result()) != count:
        raise ValueError(f"a parent of {count} children returned {result!r}")


async def run(steps: int) -> int:
    return await (await app.submit(counting, steps)).result()


async def start_stalling() -> None:
    await app.submit(stalling)


async def suspended(unfinished_max: int = 0) -> int:
    """Wait until at most this many runs are ready or running, and return the number of suspended runs."""
    while True:
        [queue] = await app.client.tasks.queues()
        if queue.waiting + queue.running <= unfinished_max:
            return queue.delayed
        await asyncio.sleep(POLL_SECONDS)


async def start_sleeping(count: int) -> int:
    """Start `count` runs, wait until they sleep, and return the number of all suspended runs."""
    samples = []
    for first in range(0, count, BATCH):
        submitted = await app.client.tasks.submit([sleeping.task(n) for n in range(first, min(first + BATCH, count))])
        samples.append(app.handle(submitted.ids[-1]))
        await suspended(BATCH)
    total = await suspended()
    for handle in samples:
        if (kinds := [entry.kind for entry in await handle.journal()]) != ["step", "sleep"]:
            raise ValueError(f"the journal of a sleeping run has the entries {kinds}")
    return total


async def start_waiting(steps: int, count: int) -> list[str]:
    """Start `count` runs, and return their ids once they have recorded their steps and are suspended."""
    submitted = await app.client.tasks.submit([waiting.task(steps) for _ in range(count)])
    await suspended()
    return list(submitted.ids)


async def resume(id_: str, steps: int) -> float:
    """Signal a waiting run, and return the seconds until its result arrives."""
    handle = app.handle(id_)
    began = time.perf_counter()
    await handle.signal("go")
    if (result := await handle.result()) != steps:
        raise ValueError(f"a run of {steps} steps returned {result!r}")
    return time.perf_counter() - began


async def caller() -> None:
    async with app:
        await app.client.status()
        await program.obey(
            run,
            start_stalling=start_stalling,
            start_sleeping=start_sleeping,
            start_waiting=start_waiting,
            resume=resume,
            fan_in=fan_in,
        )


if __name__ == "__main__":
    program.main(caller=caller)
