"""What running steps learn of an interruption, and how long their run waits for them."""

import asyncio
import gc
import math
import threading
from contextlib import suppress
from datetime import timedelta

import pytest

from kvstore.tasks import InvalidOption, TaskCancelled, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows import threads
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.histories import in_virtual_time
from tests.kvstore.tasks.workflows.support import SECONDS, count, counted
from tests.support.waiting import until


async def test_step_sees_the_cancellation_and_commits_nothing(app, monkeypatch):
    monkeypatch.setattr("kvstore.tasks.workflows.run.POLL_SECONDS", 0.01)
    begun = threading.Event()

    def train():
        count("trained")
        begun.set()
        while not current().is_cancelled:
            threading.Event().wait(0.005)

    def release():
        assert not current().is_cancelled
        count("released")

    @app.workflow
    async def job():
        try:
            await wf.step(train)
        finally:
            await wf.step(release)

    async with working(app):
        handle = await app.submit(job)
        await until(begun.is_set)
        await handle.cancel()
        with pytest.raises(TaskCancelled):
            await handle.result(SECONDS)
    assert [await counted(app, "trained"), await counted(app, "released")] == [0, 1]


@pytest.mark.parametrize("options", [{"grace": 0}, {"grace": timedelta(milliseconds=10)}])
async def test_timeout_abandons_a_hung_thread_after_the_grace_period(app, options):
    answered = threading.Event()

    @app.workflow
    async def price():
        with suppress(TimeoutError):
            return await asyncio.wait_for(wf.step.using(**options)(answered.wait), 0.01)
        return "list price"

    try:
        async with working(app):
            assert await (await app.submit(price)).result(SECONDS) == "list price"
    finally:
        answered.set()


@pytest.fixture
def slow_threads(monkeypatch):
    """Replace each step's thread with a timer of the event loop. The step `charge` takes an hour."""

    def start(function, done, context):
        seconds = 3600 if function.func.__name__ == "charge" else 0
        asyncio.get_running_loop().call_later(seconds, lambda: done(threads.Result(function())), context=context)

    monkeypatch.setattr(threads, "start_in_thread", start)


@pytest.mark.usefixtures("slow_threads")
@pytest.mark.parametrize(
    ("options", "timeout", "refund_seconds"),
    [
        ({"run_timeout": 2}, None, 2),
        ({"run_timeout": 8}, 5, 8),
        ({"grace": 60}, 5, 65),
        ({"grace": 60, "run_timeout": 8}, 5, 65),
        ({"grace": math.inf}, 5, 3600),
        ({"grace": math.inf, "run_timeout": 2}, None, 3600),
        ({"grace": math.inf, "run_timeout": 2}, 5, 3600),
        ({"grace": math.inf, "run_timeout": 8}, 5, 3600),
        ({}, 5, 3600),
        ({"run_timeout": 100}, 5, 100),
        ({"grace": 0}, 5, 5),
    ],
)
@in_virtual_time
async def test_refund_waits_for_a_slow_charge_as_long_as_its_grace(history, options, timeout, refund_seconds):
    started = history.loop.time()

    def charge(): ...

    def refund():
        return round(history.loop.time() - started)

    async def order():
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await wf.step.using(retries=0, **options)(charge)
        return await wf.step(refund)

    assert await history.finish(order) == refund_seconds


async def test_worker_stops_during_an_unlimited_grace(app):
    attempts = []
    answered = threading.Event()

    def charge():
        attempts.append(current())
        answered.wait()

    @app.workflow
    async def order():
        await wf.step.using(grace=math.inf, run_timeout=0.01)(charge)

    try:
        async with working(app):
            await app.submit(order)
            await until(lambda: attempts and attempts[0].is_cancelled)
        assert not [task for task in asyncio.all_tasks() if "StepCall" in repr(task)]
    finally:
        answered.set()


async def test_async_step_refuses_a_grace(app):
    async def charge(): ...

    @app.workflow
    async def order():
        try:
            await wf.step.using(grace=math.inf)(charge)
        except InvalidOption as error:
            return str(error)

    async with working(app):
        assert "is async" in await (await app.submit(order)).result()


@pytest.mark.parametrize("grace", [-1, math.nan, "long", True])
def test_invalid_grace_is_refused(grace):
    with pytest.raises(InvalidOption, match="grace"):
        wf.step.using(grace=grace)


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["continues", "continues in tasks", "polls", "polls with tasks"])
async def test_no_internal_exception_is_logged(app, shape, caplog, monkeypatch):
    monkeypatch.setattr("kvstore.tasks.workflows.loop.spinning.BUSY_ROUNDS", 2)
    gc.collect()  # the failed tasks of earlier tests are logged when they are freed
    caplog.clear()
    begun = threading.Event()

    async def again():
        wf.continue_as_new(False)

    @app.workflow
    async def job(is_first: bool):
        if is_first and shape == "continues":
            await again()
        if is_first and shape == "continues in tasks":
            await asyncio.wait([asyncio.create_task(again())])
            await again()
        begun.set()
        while True:
            if shape == "polls":
                await asyncio.sleep(0)
            else:
                await asyncio.gather(asyncio.sleep(0))

    async with working(app):
        handle = await app.submit(job, True)
        await until(begun.is_set)
        await handle.cancel()
        with pytest.raises(TaskCancelled):
            await handle.result(SECONDS)
    gc.collect(1)
    assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == []
