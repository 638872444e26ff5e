"""Versions of one workflow, and helpers that deploy them while a run is suspended."""

import asyncio

from kvstore.tasks import App, Retry, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows.check import check_runs
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.support import count, suspended


def charge(number, currency="EUR") -> dict:
    count("charge")
    return {"id": number}


def charge_elsewhere(number) -> dict:
    count("elsewhere")
    return {"id": number}


def note(text) -> str:
    return count("note")


def slow_check() -> bool:
    if current().number == 1:
        raise Retry(after=0.01)
    return bool(count("check"))


async def original():
    payment = await wf.step(charge, 7)
    await wf.step(note, f"paid with {payment['id']}")


async def added_and_used():
    if await wf.step(slow_check):
        await original()


async def removed():
    await wf.step(note, "paid with 7")


async def guarded():
    await (wf.step(charge_elsewhere, 7) if await wf.patched("provider") else original())


async def renamed():
    payment = await wf.step(charge_elsewhere, 7)
    await wf.step(note, f"paid with {payment['id']}")


async def broken():
    try:
        raise KeyError("a bug")
    except KeyError:
        await wf.step(count, "refund")
        raise


async def retired():
    await wf.patched("provider", retired=True)
    await wf.step(charge_elsewhere, 7)


async def added():
    await wf.step(note, "begun")
    await original()


async def reordered_into_branches():
    await asyncio.gather(wf.step(note, "paid with 7"), wf.step(charge, 7))


async def added_and_removed_elsewhere():
    await wf.step(count, "check")
    await wf.step(charge, 7)


async def other_arguments():
    await wf.step(charge, 7, "USD")


def release(member, code):
    app = App(member.address)

    @app.workflow(name="order")
    async def order():
        await code()
        await wf.wait_for("go")

    return app, order


async def begin(member, code):
    app, order = release(member, code)
    async with app, working(app):
        await suspended(await app.submit(order.using(id="run")), "go")


async def counts(app):
    return {kv.key.decode(): int(kv.value) for kv in (await app.client.get("", prefix=True)).kvs}


async def verdicts(app):
    return [one.verdict async for one in check_runs(app)]
