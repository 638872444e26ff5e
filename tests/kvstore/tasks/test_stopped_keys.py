"""A stopped task holds its key, and its duplicate waits, until its function has ended or its attempt is over."""

import asyncio
import signal
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from kvstore.client.errors import PreconditionFailed
from kvstore.tasks import App, TaskCancelled, TaskFailed, Worker, current, workflows
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.tasks import unruly_app
from tests.kvstore.tasks.workers import family, is_alive, working
from tests.support.waiting import WAIT_SECONDS, until

pytestmark = pytest.mark.slow

KEY = {"key": "acme"}
DEBOUNCE = {"unique_key": "prices", "debounce": True}


@pytest.fixture
async def member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RunningMember]:
    monkeypatch.setattr("kvstore.tasks.worker.leftovers.POLL_SECONDS", 0.01)
    monkeypatch.setattr("kvstore.tasks.worker.runner.CANCEL_SECONDS", 0)
    monkeypatch.setattr("kvstore.tasks.workflows.engine.closing.CLOSE_SECONDS", 0)
    async with RunningMember(tmp_path / "state") as member:
        yield member


class Index:
    """An app whose slow functions write "old" when the test lets them, even if they were stopped."""

    def __init__(self, app: App) -> None:
        self.app = app
        self.written: list[str] = []
        self.has_started = False
        self.may_end = threading.Event()

        def thread() -> None:
            self.has_started = True
            self.may_end.wait()
            self.written.append("old")
            current().put("page", "old")

        async def coroutine() -> None:
            self.has_started = True
            while not self.may_end.is_set():
                with suppress(asyncio.CancelledError):
                    await until(self.may_end.is_set)
            thread()

        async def thread_step() -> None:
            await workflows.step(thread)

        async def coroutine_step() -> None:
            await workflows.step(coroutine)

        app.task(name="thread")(thread)
        app.task(name="coroutine")(coroutine)
        app.workflow(name="thread step")(thread_step)
        app.workflow(name="coroutine step")(coroutine_step)
        self.write_new = app.task(name="new")(lambda: self.written.append("new"))
        self.ping = app.task(name="ping")(lambda: None)

    @asynccontextmanager
    async def running(self, name: str, **options: Any) -> AsyncIterator[tuple[Worker, Any]]:
        async with working(self.app) as worker:
            try:
                handle = await self.app.submit(self.app.functions[name].using(**options))
                await until(lambda: self.has_started)
                yield worker, handle
            finally:
                self.may_end.set()


@pytest.fixture
async def index(member: RunningMember) -> AsyncIterator[Index]:
    async with App(member.url) as app:
        await app.client.tasks.set_queue("default", key_concurrency=1)
        yield Index(app)


async def run_other_tasks(app: App, function: Any) -> None:
    """Let the worker report later tasks, so that an early report of the stopped task would have arrived."""
    for _ in range(3):
        await (await app.submit(function)).result(WAIT_SECONDS)


@pytest.mark.parametrize("options", [KEY, DEBOUNCE], ids=["key", "debounce"])
@pytest.mark.parametrize("name", ["thread", "coroutine", "thread step", "coroutine step"])
async def test_next_task_waits_for_a_cancelled_function(index: Index, name: str, options: dict) -> None:
    app = index.app
    async with index.running(name, **options) as (_, old):
        await app.client.tasks.cancel(old.id)
        new = await app.submit(index.write_new.using(**options))
        await run_other_tasks(app, index.ping)
        index.may_end.set()
        await new.result(WAIT_SECONDS)
        assert index.written == ["old", "new"]
        assert (await old.info()).state == "cancelled"
        is_recorded = "step" in name  # a cancelled run records a step that has ended, so that it can undo it
        assert bool((await app.client.get("page")).kvs) == is_recorded


@pytest.mark.parametrize("options", [KEY, DEBOUNCE], ids=["key", "debounce"])
async def test_retry_is_refused_until_the_cancelled_function_has_ended(index: Index, options: dict) -> None:
    async with index.running("thread", **options) as (_, old):
        await old.retry()  # a task that runs on needs none
        await old.cancel()
        with pytest.raises(PreconditionFailed, match="still stopping"):
            await old.retry()
        index.may_end.set()
        with pytest.raises(TaskCancelled):
            await old.result(WAIT_SECONDS)
        await old.retry()
        await old.result(WAIT_SECONDS)
        assert index.written == ["old", "old"]


async def test_bulk_cancellation_holds_only_the_cancelled_key(index: Index) -> None:
    app = index.app
    async with index.running("thread", **KEY) as (_, old):
        assert (await app.client.tasks.cancel_all(queue="default")).ids == (old.id,)
        new = await app.submit(index.write_new.using(**KEY))
        await run_other_tasks(app, index.ping.using(key="bolt"))
        assert (await new.info()).state == "waiting"


@pytest.mark.parametrize("options", [KEY, DEBOUNCE], ids=["key", "debounce"])
@pytest.mark.parametrize("name", ["thread", "thread step"])
async def test_forced_cancellation_frees_the_key(index: Index, name: str, options: dict) -> None:
    async with index.running(name, **options) as (worker, old):
        assert await old.cancel() == "running"
        new = await index.app.submit(index.write_new.using(**options))
        assert await old.cancel(force=True) == "cancelled"
        await new.result(WAIT_SECONDS)
        assert index.written == ["new"]
        await until(lambda: not worker._jobs)


@pytest.mark.parametrize("options", [{}, {"unique_key": "prices"}])
async def test_other_tasks_are_cancelled_at_once(index: Index, options: dict) -> None:
    async with index.running("thread", **options) as (_, old):
        await old.cancel()
        with pytest.raises(TaskCancelled):
            await old.result(WAIT_SECONDS)


async def test_task_that_has_timed_out_holds_no_key(index: Index) -> None:
    async with index.running("thread", run_timeout=600, retries=0, **KEY) as (worker, old):
        (job,) = worker._jobs.values()
        job.time_out()
        with pytest.raises(TaskFailed, match="took longer"):
            await old.result(WAIT_SECONDS)


@pytest.mark.parametrize("limit", ["run_timeout", "grace"])
async def test_run_that_stops_itself_waits_for_a_thread_only_until_the_limit_of_its_step(
    index: Index, limit: str
) -> None:
    def hang() -> None:
        index.has_started = True
        index.may_end.wait()

    async def stop() -> None:
        await workflows.step(asyncio.sleep, 0)
        await index.app.client.put("outside", "a step")

    @index.app.workflow(name="careless")
    async def careless() -> None:
        await asyncio.gather(workflows.step.using(retries=0, **{limit: 1})(hang), stop())

    async with index.running("careless", **KEY) as (_, old):
        with pytest.raises(TaskFailed, match="do I/O in a step"):
            await old.result(WAIT_SECONDS)


async def test_stopping_worker_puts_a_task_back_when_its_function_has_ended(
    index: Index, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.tasks.worker.dispatcher.RELEASE_SECONDS", 0)  # does not apply to keys
    monkeypatch.setattr("kvstore.tasks.worker.dispatcher.KEY_SECONDS", 3600)
    async with index.running("thread", **KEY) as (worker, old):
        worker.stop()
        await until(lambda: worker.abandoned)
        async with working(index.app, queues=["other"]):
            await run_other_tasks(index.app, index.ping.using(queue="other"))
        assert (await old.info()).state == "running"
    info = await old.info()
    assert (info.state, info.attempt) == ("waiting", 0)


async def test_stopping_worker_does_not_wait_for_a_function_that_hangs(
    index: Index, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.tasks.worker.dispatcher.KEY_SECONDS", 0.5)
    handle = await index.app.submit(index.app.functions["thread"].using(**KEY))
    try:
        async with working(index.app):
            await until(lambda: index.has_started)
        assert (await handle.info()).state == "waiting"
    finally:
        index.may_end.set()


async def test_isolated_task_holds_its_key_until_its_processes_are_gone(member: RunningMember, tmp_path: Path) -> None:
    async with App(member.url) as app:
        app.functions[unruly_app.start_family.name] = unruly_app.start_family
        ping = app.task(name="ping")(lambda: None)
        async with working(app):
            old = await app.submit(unruly_app.start_family.using(**KEY), str(tmp_path / "pids"))
            processes = await family(tmp_path / "pids")
            guard = processes[0].parent()
            guard.send_signal(signal.SIGSTOP)  # on a busy machine, the guard is slow to kill the child
            try:
                await old.cancel()
                await run_other_tasks(app, ping)
                assert (await old.info()).state == "running"
            finally:
                guard.send_signal(signal.SIGCONT)
            with pytest.raises(TaskCancelled):
                await old.result(WAIT_SECONDS)
            assert not any(map(is_alive, processes))
