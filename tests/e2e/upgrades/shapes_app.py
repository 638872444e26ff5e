"""Workflows of every shape that release 0.7 runs too. Each waits for the signal `next` in each of its rounds.

Each step increments a key of its own, so a step that has run again shows as a count of 2.
"""

import asyncio
import os
import random
import time
from contextlib import suppress
from pathlib import Path

from kvstore.tasks import App, NonRetryable, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows import sync

ROUNDS = 6

app = App(
    timeout=60,
    task_defaults={"retries": 100, "backoff": 0.1, "backoff_max": 0.5},
    defaults=os.environ.get("APP_DEFAULTS"),
)


async def work(label: str, *_: object) -> str:
    current().increment(f"count/{current().id}/{label}")
    return label


async def draw() -> int:
    return random.getrandbits(50)


async def flaky(label: str) -> str:
    assert current().number > 1
    return await work(label)


async def repaired(label: str) -> str:
    if await current().aget("repaired") is None:
        raise NonRetryable("not repaired yet")
    return await work(label)


async def linear(at):
    await wf.step(work, f"{at}a", await wf.uuid("id"), await wf.now("now"), await wf.patched(f"patch {at}"))
    await wf.sleep(0.01)
    await wf.step.using(backoff=0.01)(flaky, f"{at}b")
    await wf.wait_for("next")


async def equal_steps(at):
    async def invoice(name):
        number = await wf.step(draw)
        if name == "a":
            await wf.wait_for("next")
        await wf.step(work, f"{at}{name}", number)

    await asyncio.gather(*map(invoice, "abc"))


async def group(at):
    slots = asyncio.Semaphore(2)

    async def one(name):
        async with slots:
            await wf.step(work, f"{at}{name}")

    async with asyncio.TaskGroup() as tasks:
        for name in "abcd":
            tasks.create_task(one(name))
        await wf.wait_for("next")


async def race(at):
    branches = {asyncio.create_task(wf.wait_for(name)): name for name in ("never", "next")}
    [winner], [loser] = await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
    loser.cancel()
    await wf.step(work, str(at), branches[winner])


async def timers(at):
    await asyncio.sleep(0.01)
    async with asyncio.timeout(600):
        await wf.step(work, str(at))
    with suppress(TimeoutError):
        await wf.wait_for("never", timeout=0.01)
    await wf.wait_for("next")


async def parent(at):
    children = [await wf.child(leaf, f"{at}{name}") for name in "ab"]
    await wf.wait_for("next")
    await wf.step(work, str(at), await asyncio.gather(*[one.result() for one in children]))


@app.workflow(name="leaf")
async def leaf(label: str) -> str:
    return await wf.step(work, label)


SHAPES = {shape.__name__: shape for shape in (linear, equal_steps, group, race, timers, parent)}


@app.workflow(name="rounds")
async def rounds(shape: str) -> None:
    for at in range(ROUNDS):
        await SHAPES[shape](at)


@app.workflow(name="ordinary")
def ordinary() -> None:
    for at in range(ROUNDS):
        sync.gather(*[lambda label=f"{at}{name}": sync.step(work, label, sync.step(draw)) for name in "ab"])
        sync.wait_for("next")


@app.workflow(name="continuing")
async def continuing(at: int = 0) -> None:
    await linear(at)
    if at + 1 < ROUNDS:
        wf.continue_as_new(at + 1)


@app.workflow(name="failing")
async def failing() -> None:
    await asyncio.gather(wf.step(work, "before"), wf.step(repaired, "repaired"))
    await rounds("linear")


@app.workflow(name="compensating")
async def compensating() -> None:
    try:
        await wf.step(work, "before")
        await wf.wait_for("never")
    except Exception, asyncio.CancelledError:
        await rounds("equal_steps")


@app.workflow(name="order")
async def order() -> None:
    """Release 0.7 ends `ship` at a cancellation, without an entry, so today's code cannot go on after that."""

    async def ship():
        await wf.wait_for("packed")
        await wf.step(work, "ship")

    shipping = asyncio.create_task(ship())
    try:
        await wf.step(work, "charge")
        await wf.wait_for("never")
        await shipping
    except Exception, asyncio.CancelledError:
        await wf.step(work, "refund")
        await wf.wait_for("next")
        await wf.step(work, "confirm")
        raise


def pass_gate(path: str) -> None:
    """Create the file, and block the step's thread until the test has deleted it."""
    Path(path).touch()
    while Path(path).exists():
        time.sleep(0.01)


@app.workflow(name="last_step")
async def last_step(gate: str) -> None:
    try:
        await wf.step(pass_gate, gate)
    except Exception, asyncio.CancelledError:
        await wf.step(work, "refund")
        await wf.wait_for("next")
        raise
