"""A time limit raises no exception in a worker's thread, and harms nothing else."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.pb.tasks_pb2 import Task, TaskAttempt
from kvstore.tasks import App, TaskFailed, TimeLimitExceeded, Worker, current
from kvstore.tasks.attempt.time_limit import TimeLimit
from kvstore.tasks.worker.job import Job
from tests.kvstore.store.services.member import RunningMember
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


async def test_thread_gets_no_exception(app: App) -> None:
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


async def test_function_has_time_to_see_is_cancelled_and_clean_up(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.tasks.worker.runner.CANCEL_SECONDS", 600)
    steps = []

    @app.task
    def cooperative() -> None:
        steps.append("work")
        wait_for(lambda: not worker._jobs)
        if current().is_cancelled:
            steps.append("cleanup")

    async with working(app) as worker:
        await app.submit(cooperative)
        await until(lambda: steps)
        time_out(worker)
        await until(lambda: not worker.has_running_threads)
    assert steps[-1] == "cleanup"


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


def test_outage_after_the_time_limit_does_not_hide_it() -> None:
    job = Job(None, TaskAttempt(), Task(), must_confirm_start=False)
    assert not job.has_timed_out
    job.time_out()
    job.note_outage()
    assert job.has_timed_out
