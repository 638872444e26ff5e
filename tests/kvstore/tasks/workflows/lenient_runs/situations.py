"""Workflows that each release can run. Each is recorded until it waits, usually for the signal "go".

Each step increments a key of its own, so the keys show which steps have committed, and how often.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from kvstore.tasks import NonRetryable, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows import sync

HOUR = 3600

held: set[str] = set()  # the runs that have begun `until_released`
released: set[str] = set()  # the names of the steps that may return from it


@dataclass
class Parcel:
    weight: int
    is_fragile: bool = False


async def do(what: str, *_: object) -> str:
    current().increment(f"{current().id}/{what}")
    return what


async def flaky(what: str) -> str:
    assert current().number > 1
    return await do(what)


async def when_repaired(what: str) -> str:
    if await current().aget("repaired") is None:
        raise NonRetryable("not repaired yet")
    return await do(what)


async def until_released(what: str) -> str:
    held.add(current().id)
    while what not in released:
        await asyncio.sleep(0.05)
    return await do(what)


async def weigh(parcel: Parcel) -> Parcel:
    await do("weigh")
    return parcel


async def steps(*names):
    for name in names:
        await wf.step(do, name)


async def never():
    await wf.wait_for("never")


async def finale():
    await wf.wait_for("go")
    await steps("end")


class Situations:
    """Each public method is a workflow.

    handled: what a saga catches.
    is_changed: a deploy has changed some of the workflows, after their runs had begun.
    """

    def __init__(self, app, handled=Exception, *, is_changed=True):
        self.handled = handled
        self.is_changed = is_changed
        self.workflows = {name: app.workflow(name=name)(getattr(self, name)) for name in NAMES}
        self.leaf = app.task(name="leaf")(do)

    # Ordinary runs

    async def values(self):
        await wf.step(do, "values", await wf.uuid("id"), await wf.now("start"), await wf.random("share"))
        await wf.step.using(backoff=0.01)(flaky, "flaky")
        await wf.step(do, "parcel", await wf.step(weigh, Parcel(3)))
        await finale()

    async def gather(self):
        await asyncio.gather(steps("a1", "a2"), steps("b1", "b2"), finale())

    async def task_group(self):
        async with asyncio.TaskGroup() as group:
            group.create_task(steps("a"))
            group.create_task(finale())

    async def sleeps(self):
        await wf.sleep(0.01)
        await steps("a")
        await wf.sleep(HOUR)
        await finale()

    async def signals(self):
        await wf.step(do, await wf.wait_for("early"))
        with suppress(TimeoutError):
            await wf.wait_for("never", timeout=0.01)
        await finale()

    async def race(self):
        waits = {asyncio.create_task(wf.wait_for(name)): name for name in ("never", "early")}
        [winner], [loser] = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        await steps(waits[winner])
        await finale()

    async def children(self):
        child = await wf.child(self.leaf, "leaf")
        await steps(await child.result())
        await finale()

    async def continued(self, is_first: bool = True):
        await steps(f"first {is_first}")
        if is_first:
            wf.continue_as_new(False)
        await finale()

    def plain_function(self):
        sync.gather(lambda: sync.step(do, "a"), lambda: sync.step(do, "b"))
        sync.wait_for("go")
        sync.step(do, "end")

    async def resumed(self):
        await steps("a")
        await wf.step(when_repaired, "b")
        await finale()

    async def patched(self):
        is_new = await wf.patched("provider")
        await steps("a")
        await finale()
        await steps(f"new {is_new}")

    async def handed_over_after_patch(self):
        await wf.wait_for("deployed")
        await wf.step(until_released, "a")
        await steps(f"new {await wf.patched('provider')}")
        await finale()

    async def asyncio_timers(self):
        await asyncio.sleep(0.01)
        async with asyncio.timeout(HOUR):
            await steps("a")
        await finale()

    async def saga_in_fired_timeout(self):
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                await self._saga(wait=lambda: wf.step(until_released, "never"))
        await finale()

    # Runs whose past a deploy has changed

    async def guarded_change(self):
        is_new = self.is_changed and await wf.patched("provider")
        await steps("b" if is_new else "a")
        await self._second_round()

    async def added_step(self):
        await (steps("a", "added", "b") if self.is_changed else steps("a", "b"))
        await self._second_round()

    async def removed_step(self):
        await (steps("b") if self.is_changed else steps("a", "b"))
        await self._second_round()

    async def reordered_steps(self):
        await (steps("b", "a") if self.is_changed else steps("a", "b"))
        await self._second_round()

    async def changed_sleep(self):
        await wf.sleep(0.02 if self.is_changed else 0.01)
        await steps("a")
        await self._second_round()

    async def _second_round(self):
        await wf.wait_for("deployed")
        await steps("deployed")
        await finale()

    # Cancelled runs

    async def _saga(self, name="", wait=never):
        try:
            await steps(f"charge{name}")
            await wait()
        except self.handled:
            await steps(f"refund{name}")
            raise

    async def _slow_saga(self, name="", wait=never):
        try:
            await self._saga(name, wait)
        except self.handled:
            await wf.wait_for("go")
            await steps(f"confirm{name}")
            raise

    async def cancelled_in_finally(self):
        try:
            await steps("charge")
            await wf.wait_for("never")
        finally:
            await steps("refund")
            await finale()

    async def cancelled_in_handler(self):
        await self._slow_saga()

    async def cancelled_in_two_branches(self):
        await asyncio.gather(self._slow_saga(" a"), self._slow_saga(" b"))

    async def cancelled_beside_task(self):
        self.shipping = asyncio.create_task(self._ship())
        await self._slow_saga()

    async def cancelled_during_step(self):
        await self._slow_saga(wait=self._reserve)

    async def _reserve(self):
        await wf.step(until_released, "reserve")
        try:
            await wf.wait_for("never")
        finally:
            await steps("release")

    async def _ship(self):
        await wf.wait_for("packed")
        await steps("ship")

    async def cancellation_unseen(self):
        await self._saga()

    async def not_yet_cancelled(self):
        await self._saga()


NAMES = [name for name in vars(Situations) if not name.startswith("_")]
