"""New code for runs in progress: what goes astray, patches, the check before a deploy, and workers that take turns."""

import asyncio
from contextvars import ContextVar
from itertools import count as numbers

import pytest

from kvstore.tasks import App, TaskFailed, Worker, current
from kvstore.tasks import workflows as wf
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.deploys import (
    added,
    added_and_removed_elsewhere,
    added_and_used,
    begin,
    broken,
    counts,
    guarded,
    original,
    other_arguments,
    release,
    removed,
    renamed,
    reordered_into_branches,
    retired,
    verdicts,
)
from tests.kvstore.tasks.workflows.support import SECONDS, count, counted, suspended
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("code", [added, added_and_used, removed, reordered_into_branches, added_and_removed_elsewhere])
async def test_new_code_must_not_add_remove_or_reorder_the_steps_of_the_past(member, code):
    await begin(member, original)
    async with release(member, code)[0] as app:
        assert await verdicts(app) == ["astray"]
        async with working(app):
            await app.handle("run").signal("go")
            with pytest.raises(TaskFailed, match="went astray"):
                await app.handle("run").result(SECONDS)
        assert await counts(app) == {"charge": 1, "note": 1}


@pytest.mark.parametrize(
    ("code", "text"),
    [
        (other_arguments, "the step charge, but entry 1 of the journal is the step charge with other arguments"),
        (renamed, "the step charge_elsewhere, but entry 1 of the journal is the step charge"),
        (broken, "the step count, but entry 1 of the journal is the step charge"),
    ],
)
async def test_replay_that_goes_astray_stops_before_any_step_and_resumes_with_fixed_code(member, app, code, text):
    await begin(member, original)
    handle = app.handle("run")
    async with release(member, code)[0] as new:
        assert await verdicts(new) == ["astray"]
        await handle.signal("go")
        async with working(new):
            with pytest.raises(TaskFailed, match=rf"astray at .*deploys.py:\d+: it calls {text}"):
                await handle.result(SECONDS)
    async with release(member, original)[0] as fixed, working(fixed):
        await handle.retry()
        await handle.result(SECONDS)
    assert await counts(app) == {"charge": 1, "note": 1}


async def test_worker_that_does_not_know_a_patch_puts_the_run_back(member, app):
    async def is_put_back():
        return "does not know the patch 'provider'" in (await handle.info()).error

    await begin(member, guarded)
    handle = app.handle("run")
    await handle.signal("go")
    async with release(member, original)[0] as old, working(old):
        await until(is_put_back)
    async with release(member, retired)[0] as newest, working(newest):
        await handle.result(SECONDS)
    assert await counts(app) == {"elsewhere": 1}


async def test_equal_steps_keep_their_branches_if_new_code_starts_these_in_another_order(member, app):
    drawn = numbers()
    seen = {}

    def draw():
        return next(drawn)

    def code(customers):
        async def invoice(customer):
            seen.setdefault(customer, set()).add((await wf.step(draw), await wf.uuid("invoice")))

        return lambda: asyncio.gather(*map(invoice, customers))

    await begin(member, code(["ann", "bob"]))
    async with release(member, code(["bob", "ann"]))[0] as new, working(new):
        await app.handle("run").signal("go")
        await app.handle("run").result(SECONDS)
    assert (len(seen["ann"]), len(seen["bob"]), next(drawn)) == (1, 1, 2)


isolated_app = App()


async def send(number):
    count(f"sent/{number}")
    await asyncio.sleep(0.01)


@isolated_app.workflow(isolated=True)
async def mailing():
    for number in range(10_000):
        await wf.step(send, number)


@pytest.mark.parametrize("is_isolated", [False, True])
async def test_stopping_worker_hands_its_run_over_at_the_next_step(member, app, is_isolated):
    isolated_app.endpoints = member.address
    own = isolated_app if is_isolated else app
    handle = await app.submit(mailing if is_isolated else app.workflow(mailing.__wrapped__))
    worker = Worker(own, grace=3600)
    async with own:
        running = asyncio.create_task(worker.run())
        await until(lambda: counted(app, "sent/1"))
        worker.stop()
        await running
    info = await handle.info()
    assert (info.state, info.attempt) == ("waiting", 0)


async def test_long_run_is_woken_without_a_replay_also_after_another_worker_has_advanced_it(member, app):
    starts = []
    hooked = numbers()
    session = ContextVar("session")

    def make(name):
        made = App(member.address)
        made.around_task(lambda *_: session.set(next(hooked)))

        @made.workflow(name="collect")
        async def collect():
            starts.append(name)
            await asyncio.gather(*[wf.step(count, str(number)) for number in range(60)])
            sessions = []
            while await wf.wait_for("more"):
                sessions.append(await wf.step.using(name="session", key=0)(read_session))
            current().put("sessions", str(len(set(sessions))))

        return made, collect

    def read_session():
        return session.get()

    async def wake(value):
        entries = len(await handle.journal())
        await handle.signal("more", value)
        await until(lambda: has_more(entries + 2))
        await suspended(handle)

    async def has_more(entries):
        return len(await handle.journal()) > entries

    (first, collect), (second, _) = make("first"), make("second")
    async with first, second:
        worker = Worker(first, concurrency=1)
        blocker = first.task(name="block")(asyncio.Event().wait)
        running = asyncio.create_task(worker.run())
        await suspended(handle := await app.submit(collect))
        await wake(True)
        blocked = await app.submit(blocker)

        async def is_blocked():
            return (await blocked.info()).state == "running"

        await until(is_blocked)
        async with working(second):
            await wake(True)
        await blocked.cancel()
        await wake(True)
        await handle.signal("more", False)
        await handle.result(SECONDS)
        worker.stop()
        await running
    assert (starts, await counted(app, "sessions")) == (["first", "second"], 3)
