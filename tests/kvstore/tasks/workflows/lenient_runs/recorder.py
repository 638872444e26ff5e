"""Records the situations on a real member, with whichever release Python imports, and prints their journals."""

import asyncio
import json
import logging
from contextlib import asynccontextmanager

import situations
from google.protobuf.json_format import MessageToDict
from situations import NAMES, Situations

from kvstore.embedded import Member
from kvstore.tasks import App, Worker

CHANGED = ("guarded_change", "added_step", "removed_step", "reordered_steps", "changed_sleep")
HANDED_OVER = "handed_over_after_patch"  # the second worker stops during its step


async def until(check):
    async with asyncio.timeout(60):
        while not await check():
            await asyncio.sleep(0.05)


@asynccontextmanager
async def working(address, *, is_changed):
    async with App(address, timeout=60) as app:
        workflows = Situations(app, is_changed=is_changed).workflows
        worker = Worker(app, concurrency=len(NAMES))
        task = asyncio.create_task(worker.run())
        yield workflows
        worker.stop()
        if is_changed:
            situations.released.add("a")
        await task


async def reaches(app, name, kind, detail, count=1):
    """Wait until the run's journal has so many entries of this kind and name, and the run has left its worker."""

    async def check():
        entries = await app.handle(name).journal()
        matching = [entry for entry in entries if entry.kind == kind and entry.name == detail]
        return len(matching) >= count and (await app.handle(name).info()).state in ("delayed", "failed")

    await until(check)


async def begin(app, name):
    """Take a run as far as the first version of the code goes with it."""
    run = app.handle(name)
    if name in ("signals", "race"):
        await run.signal("early", "early")
    elif name == "resumed":
        await reaches(app, name, "failed", "")
        await app.client.put("repaired", "yes")
        await run.retry()
    elif name == "cancelled_during_step":
        await until(lambda: asyncio.sleep(0, name in situations.held))
        await run.cancel()
        situations.released.add("reserve")
    elif name.startswith("cancelled"):
        await reaches(app, name, "wait", "never", count=2 if "two" in name else 1)
        await run.cancel()

    if name in (*CHANGED, HANDED_OVER):
        await reaches(app, name, "wait", "deployed")
    elif name in ("cancellation_unseen", "not_yet_cancelled"):
        await reaches(app, name, "wait", "never")
    elif name == "sleeps":
        await reaches(app, name, "sleep", "", count=2)
    else:
        await reaches(app, name, "wait", "go", count=2 if "two" in name else 1)


async def stored(app, name):
    page = await app.client.tasks._journal_page(name, 0)
    page.ClearField("header")
    for entry in page.entries:
        entry.error = entry.error and entry.error.splitlines()[-1]  # a traceback has the paths of this machine
    keys = (await app.client.get(f"{name}/", prefix=True)).kvs
    return {"journal": MessageToDict(page), "keys": {kv.key.decode(): kv.value.decode() for kv in keys}}


async def record(address):
    async with App(address, timeout=60) as app:
        async with working(address, is_changed=False) as workflows:
            for name in NAMES:
                await app.submit(workflows[name].using(id=name))
            await asyncio.gather(*[begin(app, name) for name in NAMES])
        async with working(address, is_changed=True):
            for name in CHANGED:
                await app.handle(name).signal("deployed")
                await until(lambda name=name: has_gone_on(app, name))
            await app.handle(HANDED_OVER).signal("deployed")
            await until(lambda: asyncio.sleep(0, HANDED_OVER in situations.held))
        await app.handle("cancellation_unseen").cancel()
        return {name: await stored(app, name) for name in NAMES}


async def has_gone_on(app, name):
    """Whether the run waits for "go", or the release has refused the change."""
    info = await app.handle(name).info()
    return info.state == "failed" or (info.state == "delayed" and "signal go" in info.progress)


if __name__ == "__main__":
    logging.disable()
    with Member() as member:
        print(json.dumps(asyncio.run(record(member.address))))
