"""Tests real Celery workers and their keepers. tests/compat/celery has the long runs."""

import sys
from unittest.mock import Mock

import pytest
from celery import chord, exceptions

from kvstore.contrib.celery.worker import Worker
from kvstore.tasks.processes.keeper import Keeper
from tests.compat.celery.app import Program
from tests.kvstore.contrib.celery.queues import Receiver, states
from tests.support.waiting import WAIT_SECONDS, wait_for

pytestmark = pytest.mark.slow


def active_task_ids(app, hostname):
    replies = app.control.inspect([hostname], timeout=WAIT_SECONDS).active() or {}
    return [request["id"] for request in replies.get(hostname, [])]


@pytest.mark.parametrize(
    "pool", ["prefork", *[pytest.param(pool, marks=pytest.mark.long) for pool in ("gevent", "threads")]]
)
def test_real_worker(app, url, client, tmp_path, pool):
    tasks = app.tasks
    flags = [f"--pool={pool}", "--concurrency=3", "--hostname=w@test", "--without-mingle", "--max-tasks-per-child=4"]
    with Program(url, tmp_path, "worker", "worker", *flags) as worker:
        canvas = chord([tasks["add"].s(1, 2), tasks["second_try"].s()], tasks["total"].s(), app=app)
        assert (canvas | tasks["add"].s(10)).delay().get(WAIT_SECONDS) == 14
        with pytest.raises(Exception, match=r"too large|larger than"):
            tasks["text"].delay(2_000_000).get(WAIT_SECONDS)

        wait_for(lambda: app.control.ping(["w@test"]), worker.log)
        app.control.revoke("unwanted", destination=["w@test"], reply=True, timeout=WAIT_SECONDS)
        with pytest.raises(exceptions.TaskRevokedError):
            tasks["add"].apply_async(task_id="unwanted").get(WAIT_SECONDS)

        # A task that finishes during a warm shutdown is acknowledged.
        running = tasks["record"].delay(1, until_exists=str(tmp_path / "gate"))
        wait_for((tmp_path / "runs").exists)
        # A prefork child starts a task before the main process has read that it did. With any broker, a shutdown in
        # between discards the job (`AsynPool.flush`): its message is never acknowledged, and the child waits 30 s for
        # its result to be read. The main process lists the task as active once it has read of the start.
        wait_for(lambda: running.id in active_task_ids(app, "w@test"), worker.log)
        worker.process.terminate()
        wait_for(lambda: "Warm shutdown" in worker.log())
        (tmp_path / "gate").touch()
        assert worker.process.wait(WAIT_SECONDS) == 0
    assert states(client)["record"] == "done", worker.log()


@pytest.mark.parametrize(
    "pool", ["solo", *[pytest.param(pool, marks=pytest.mark.long) for pool in ("gevent", "threads")]]
)
def test_task_that_holds_the_gil_keeps_its_message(app, url, client, tmp_path, pool):
    with Program(url, tmp_path, "worker", "worker", f"--pool={pool}", "--without-mingle") as worker:
        app.tasks["hold_gil"].delay(str(tmp_path / "gate"))
        wait_for((tmp_path / "runs").exists, worker.log)
        later_lease = client.lease_grant(11).id  # it outlasts the worker's, unless that is renewed
        wait_for(lambda: later_lease not in client.leases().ids)
        assert states(client) == {"hold_gil": "running"}
        (tmp_path / "gate").touch()
        wait_for(lambda: states(client) == {"hold_gil": "done"}, worker.log)
        assert app.tasks["add"].delay(1, 2).get(WAIT_SECONDS) == 3
        assert [task.attempt for task in client.tasks.find_all()] == [1, 1]


def test_hung_worker_loses_its_prefetched_messages_after_the_limit(app, url, tmp_path):
    settings = 'broker_transport_options = {"max_blocked_seconds": 2}'
    program = f"from tests.compat.celery.app import app; app.conf.{settings}"
    (tmp_path / "limited.py").write_text(program)
    app.tasks["hold_gil"].delay(str(tmp_path / "gate"))
    app.tasks["add"].delay()
    flags = [f"--workdir={tmp_path}", "--app=limited:app", "worker", "--pool=solo", "--without-mingle"]
    with Program(url, tmp_path, "worker", *flags) as worker:
        wait_for((tmp_path / "runs").exists, worker.log)
        with Receiver(app) as receiver:
            assert {receiver.next().headers["task"] for _ in range(2)} == {"hold_gil", "add"}


def test_frozen_program_does_not_start_itself_as_its_keeper(app, monkeypatch):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    monkeypatch.setattr(Keeper, "_start", Mock())
    with Receiver(app):
        assert not Keeper._start.called


def test_keeper_ends_although_closing_is_interrupted(app, monkeypatch):
    close = Worker.close

    async def interrupted(worker):
        await close(worker)
        raise exceptions.SoftTimeLimitExceeded

    monkeypatch.setattr(Worker, "close", interrupted)
    with Receiver(app) as receiver:
        channel = receiver.connection.default_channel
        process = channel._consumers._keeper._keeper._process
        with pytest.raises(exceptions.SoftTimeLimitExceeded):
            channel.close()
        assert process.poll() is not None


@pytest.mark.long
def test_beat_sends_its_tasks(url, client, tmp_path):
    with Program(url, tmp_path, "beat", "beat", f"--schedule={tmp_path / 'schedule'}") as beat:
        wait_for(lambda: "record" in states(client), beat.log)
