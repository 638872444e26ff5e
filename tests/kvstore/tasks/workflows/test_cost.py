"""What a workflow run costs its worker."""

import asyncio
import gc
import weakref

import pytest

from kvstore.tasks import TaskCancelled
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows.run import current_run
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until


async def double(number):
    return 2 * number


async def test_a_completed_run_is_freed_without_the_garbage_collector(app):
    parts = []

    @app.workflow
    async def doubling():
        run = current_run()
        parts.extend(map(weakref.ref, (run, run.loop, run.journal, run.root)))
        del run
        return await wf.step(double, await wf.step(double, 1))

    gc.disable()
    try:
        async with working(app):
            assert await (await app.submit(doubling)).result() == 4
            await until(lambda: [part() for part in parts] == [None] * 4)
    finally:
        gc.enable()


async def test_only_a_journal_with_entries_is_read(app, monkeypatch):
    calls = type(app.client.tasks)
    read = []
    page = calls._journal_page
    monkeypatch.setattr(calls, "_journal_page", lambda self, id_, *rest: read.append(id_) or page(self, id_, *rest))

    @app.workflow
    async def greeting(waits):
        return await wf.wait_for("name") if waits else await wf.step(double, 1)

    fresh = await app.submit(greeting.using(id="fresh"), False)
    signalled = await app.submit(greeting.using(id="signalled"), True)
    await signalled.signal("name", "Ada")
    async with working(app, concurrency=2):
        assert [await fresh.result(), await signalled.result()] == [2, "Ada"]
    assert read == ["signalled"]


async def test_a_prefetched_run_that_is_cancelled_runs_no_step(app):
    gate = asyncio.Event()
    ran = []

    async def hold(name):
        ran.append(name)
        await gate.wait()

    @app.workflow
    async def holding(name):
        await wf.step(hold, name)

    first = await app.submit(holding, "first")
    second = await app.submit(holding, "second")
    async with working(app, concurrency=1, prefetch=1):
        await until(lambda: ran)
        assert await second.cancel() == "running"
        gate.set()
        await first.result()
        with pytest.raises(TaskCancelled):
            await second.result()
    assert ran == ["first"]
