"""A function whose `TaskGroup` fails while it is being stopped keeps its outcome, although the group cancels again."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from kvstore.tasks import App, TaskFailed
from kvstore.tasks import workflows as wf
from kvstore.tasks.attempt.time_limit import TimeLimit
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.histories import History
from tests.sim.properties.workflows.worlds import Kind, run_virtually
from tests.support.waiting import WAIT_SECONDS, until


@pytest.fixture
async def app(tmp_path):
    async with RunningMember(tmp_path / "state") as member, App(member.url) as app:
        app.task_defaults = {"retries": 0, "run_timeout": 600}
        yield app


async def fail_when_cancelled(on_start):
    async def work():
        try:
            on_start()
            await asyncio.Event().wait()
        finally:
            raise OSError("the cleanup has failed")

    async with asyncio.TaskGroup() as group:
        group.create_task(work())


async def return_when_cancelled(on_start):
    with suppress(ExceptionGroup):
        await fail_when_cancelled(on_start)
    return 7


async def test_task_that_returns_has_succeeded(app):
    started = asyncio.Event()

    @app.task
    async def task():
        return await return_when_cancelled(started.set)

    async with working(app) as worker:
        handle = await app.submit(task)
        await until(started.is_set)
        (job,) = worker._jobs.values()
        job.time_out()
        assert await handle.result(WAIT_SECONDS) == 7


async def test_hook_cleans_up_after_a_task_that_raises(app):
    started = asyncio.Event()
    cleaned = []

    @app.around_task
    @asynccontextmanager
    async def hook(*_):
        try:
            yield
        finally:
            await asyncio.sleep(0)
            cleaned.append(True)

    @app.task
    async def task():
        await fail_when_cancelled(started.set)

    async with working(app) as worker:
        handle = await app.submit(task)
        await until(started.is_set)
        (job,) = worker._jobs.values()
        job.time_out()
        with pytest.raises(TaskFailed):
            await handle.result(WAIT_SECONDS)
    assert cleaned == [True]


class SlowHistory(History):
    async def _append_entry(self, request):
        await asyncio.sleep(0.001)
        return await super()._append_entry(request)


def test_step_that_returns_commits():
    async def step():
        return await return_when_cancelled(lambda: None)

    async def workflow():
        with suppress(asyncio.CancelledError):
            await wf.step(step)
        return "finished"

    async def main():
        history = SlowHistory()
        history.cancel_at = 10
        assert await history.finish(workflow) == "finished"
        return [entry.data for entry in history.entries if entry.kind == Kind.STEP]

    assert run_virtually(main()) == [b"7"]


def test_coroutine_in_a_thread_returns_at_its_time_limit():
    limit = TimeLimit()
    assert asyncio.run(limit.run_async(lambda: return_when_cancelled(limit.expire))) == 7
