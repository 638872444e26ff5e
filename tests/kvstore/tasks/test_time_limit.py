"""A time limit stops a function in a thread only on request, and harms nothing else."""

import asyncio
import logging
import sys
import threading
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

from kvstore.client import SyncClient
from kvstore.pb.tasks_pb2 import Task, TaskAttempt
from kvstore.tasks import App, TaskFailed, TimeLimitExceeded, Worker, current
from kvstore.tasks.attempt.outcome import STOPPED
from kvstore.tasks.attempt.time_limit import TimeLimit
from kvstore.tasks.worker.job import Job
from tests.kvstore.services.member import RunningMember
from tests.kvstore.tasks.workers import working
from tests.support.waiting import WAIT_SECONDS, until, wait_for


@pytest.fixture
async def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[App]:
    monkeypatch.setattr("kvstore.tasks.worker.runner.CANCEL_SECONDS", 0)
    async with RunningMember(tmp_path / "state") as member, App(member.url) as app:
        app.task_defaults = {"retries": 0, "run_timeout": 600}
        yield app


def time_out(worker: Worker) -> None:
    (job,) = worker._jobs.values()
    job.deadline = time.monotonic()
    job.time_out()


async def test_thread_gets_no_exception_by_default(app: App) -> None:
    steps = []

    @app.task
    def slow() -> None:
        steps.append("work")
        wait_for(lambda: current()._time_limit.has_expired)
        steps.append("cancelled" if current().is_cancelled else "unaware")

    async with working(app) as worker:
        handle = await app.submit(slow)
        await until(lambda: steps)
        time_out(worker)
        with pytest.raises(TaskFailed):
            await handle.result(WAIT_SECONDS)
        await until(lambda: not worker.has_running_threads)
    assert steps == ["work", "cancelled"]


@pytest.mark.parametrize("is_cancelled_first", [False, True])
async def test_function_gets_an_exception_and_its_thread_is_not_reused(app: App, is_cancelled_first: bool) -> None:
    threads = []
    errors = []

    @app.task
    def slow() -> None:
        try:
            assert not current().is_cancelled
            threads.append(threading.current_thread())
            with suppress(Exception):
                wait_for(lambda: False)
        finally:
            errors.append(sys.exc_info()[0])

    async with working(app, interrupt_threads=True) as worker:
        await app.submit(slow)
        await until(lambda: threads)
        if is_cancelled_first:
            (job,) = worker._jobs.values()
            job.deadline = time.monotonic()
            job.stop(STOPPED)
        else:
            time_out(worker)
        await until(lambda: not threads[0].is_alive() and not worker.abandoned)
    assert errors == [TimeLimitExceeded]


async def test_function_has_time_to_see_is_cancelled_and_clean_up(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.tasks.worker.runner.CANCEL_SECONDS", 600)
    steps = []

    @app.task
    def cooperative() -> None:
        steps.append("work")
        wait_for(lambda: not worker._jobs)
        if current().is_cancelled:
            steps.append("cleanup")

    async with working(app, interrupt_threads=True) as worker:
        await app.submit(cooperative)
        await until(lambda: steps)
        time_out(worker)
        await until(lambda: not worker.has_running_threads)
    assert steps[-1] == "cleanup"


async def test_function_that_is_interrupted_while_it_waits_for_a_lock_releases_it(app: App) -> None:
    client = SyncClient(app.endpoints)

    @app.task
    def wait() -> None:
        with client.lock("lock"):
            pass

    async def has_contenders(count: int) -> bool:
        return (await app.client.get("lock/", prefix=True)).count == count

    async with working(app, interrupt_threads=True) as worker:
        async with app.client.lock("lock"):
            await app.submit(wait)
            await until(lambda: has_contenders(2))
            time_out(worker)
            await until(lambda: any(attempt._time_limit.has_expired for attempt in worker._runner.abandoned))
        await until(lambda: not worker.has_running_threads)
        assert await has_contenders(0)
    await asyncio.to_thread(client.close)


def test_limit_affects_only_a_function_that_has_not_returned() -> None:
    limit = TimeLimit()
    assert limit.run(lambda: 1) == 1
    limit.expire()
    with pytest.raises(TimeLimitExceeded):
        limit.run(pytest.fail)


async def test_interrupted_function_leaves_no_lock_of_logging_held() -> None:
    handler = logging.Handler()
    limit = TimeLimit()

    def log() -> None:
        handler.acquire()
        limit.expire()

    with pytest.raises(TimeLimitExceeded):
        await asyncio.to_thread(limit.run, log)
    assert handler.lock.acquire(blocking=False)
    handler.release()


async def test_exception_for_a_blocked_thread_does_not_stall_a_profiled_worker() -> None:
    started = threading.Event()
    gate = threading.Lock()
    gate.acquire()
    limit = TimeLimit()

    def block() -> None:
        started.set()
        gate.acquire(timeout=WAIT_SECONDS)

    blocked = asyncio.create_task(asyncio.to_thread(limit.run, block))
    await until(started.is_set)
    deadline = time.monotonic() + WAIT_SECONDS / 2
    sys.setprofile(lambda *_: None)
    try:
        limit.expire()
        await asyncio.sleep(0)
    finally:
        sys.setprofile(None)
        gate.release()
    with pytest.raises(TimeLimitExceeded):
        await blocked
    assert time.monotonic() < deadline, "the loop has hung until the thread gave up"


def test_outage_after_the_time_limit_does_not_hide_it() -> None:
    job = Job(None, TaskAttempt(), Task(), must_confirm_start=False)
    assert not job.has_timed_out
    job.time_out()
    job.note_outage()
    assert job.has_timed_out
