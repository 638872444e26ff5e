"""Tests `kvstore worker` as a real process that is blocked, signalled, killed or reloaded."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from kvstore.client import Client
from kvstore.embedded import Member
from kvstore.pb.tasks_pb2 import Task
from kvstore.rpc import ChannelTls
from kvstore.tasks import App, TaskFailed
from tests.kvstore.tasks import unruly_app as unruly
from tests.kvstore.tasks.workers import family, is_alive
from tests.support.certificates import Certificates
from tests.support.cluster import Cluster, clean_environment
from tests.support.waiting import until

ROOT = Path(__file__).parents[3]
UNRULY = f"{unruly.__name__}:app"
Start = Callable[..., psutil.Popen]
# A worker with a short lease. `kvstore worker` uses a TTL of ten seconds, which would make the test slow.
SHORT_LEASE = """
import asyncio, sys
from kvstore.tasks import Worker
from tests.kvstore.tasks.unruly_app import app
app.endpoints = sys.argv[1]
asyncio.run(Worker(app, ttl=4).run())
"""
CARELESS = """
import asyncio, logging.config, time
from asyncio import all_tasks
from kvstore.tasks import App
logging.config.dictConfig({"version": 1})
app = App()
go = asyncio.Event()
app.around_process(lambda: logging.config.dictConfig({"version": 1}))

@app.task
async def hang():
    calls = [asyncio.create_task(asyncio.to_thread(time.sleep, 3600)) for _ in range(40)]
    await asyncio.wait(calls, timeout=0.1)
    for call in calls:
        call.cancel()
    return await asyncio.to_thread(abs, -1)

@app.task
async def neighbour():
    await asyncio.create_task(go.wait())

@app.task
async def cancel_others():
    own = asyncio.create_task(asyncio.sleep(3600))
    async with app.client.watch("key"):
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
    go.set()
    return others == {own}

@app.task
async def cancel_all():
    for task in all_tasks():
        task.cancel()
    await asyncio.sleep(1)
"""
LINGERING = """
import threading
from kvstore.cli import worker_process
from kvstore.tasks import App
worker_process.EXIT_SECONDS = 0.5
app = App()
app.task(name="linger")(lambda: threading.Thread(target=threading.Event().wait, daemon=False).start())
"""
PRINTING = """
import functools, os
from kvstore.tasks import App
app = App()

def say_and_die(text):
    print(text)
    os._exit(1)

app.task(name="say", isolated=True)(functools.partial(say_and_die, "last words"))
"""
VERBOSE = """
import logging, os, pathlib, time
from kvstore.tasks import App
app = App()

def shout(name):
    pathlib.Path(f"ready-{name}").touch()
    while len(list(pathlib.Path().glob("ready-*"))) < 3:
        time.sleep(0.01)
    for _ in range(20):
        logging.warning(name * 100_000)

app.task(name="child", isolated=True)(shout)
app.task(name="thread")(shout)
"""
LOGGING = """
import logging, os, structlog
from kvstore.tasks import App

logging.info("this must not choose the format")
if os.environ["FORMAT"]:
    logging.basicConfig(format=os.environ["FORMAT"])
else:
    logging.root.addHandler(errors_only := logging.StreamHandler())
    errors_only.setLevel(logging.ERROR)
    logging.getLogger("own").addHandler(logging.StreamHandler())
    logging.getLogger("own").info("printed once")
    logging.getLogger("filed").addHandler(logging.FileHandler("file"))
    logging.getLogger("filed").info("paid", extra={"order": 7})
    logging.info("odd", extra={"cells": {(0, 0): 1}})
    with structlog.contextvars.bound_contextvars(user="ann"):
        structlog.get_logger().info("bound")
    structlog.configure([structlog.processors.JSONRenderer()])
    structlog.get_logger().info("rendered", order=8)
app = App()

@app.task
def thread(): logging.info("hello")

@app.task
async def coroutine(): logging.info("hello")

@app.task(isolated=True)
def child(): logging.info("hello")
"""
RELOADED = "from kvstore.tasks import App\napp = App()\napp.task(name='version')(lambda: {})\n"


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    started = []

    def start(*arguments: str, program: tuple[str, ...] = ("-m", "kvstore", "worker"), **variables: str) -> Any:
        environment = {**clean_environment(), "PYTHONPATH": str(ROOT), **variables}
        with (tmp_path / "log").open("a") as log:
            command = [sys.executable, *program, *arguments]
            started.append(psutil.Popen(command, cwd=tmp_path, env=environment, stderr=log, start_new_session=True))
        return started[-1]

    yield start
    for process in started:
        with suppress(psutil.NoSuchProcess):
            process.kill()
        process.wait()


@pytest.fixture
async def app() -> AsyncIterator[App]:
    with Member() as member:
        async with App(member.address) as app:
            yield app


async def test_worker_survives_misbehaving_tasks_and_stops_gracefully(app: App, start: Start, tmp_path: Path) -> None:
    worker = start(UNRULY, f"--endpoints={app.endpoints}")
    isolated = await app.submit(unruly.start_family, str(tmp_path / "pids"))
    processes = await family(tmp_path / "pids")
    for function, error in ((unruly.exit_in_subtask, "SystemExit: 3"), (unruly.block_loop, "took longer than 0.2 s")):
        with pytest.raises(TaskFailed, match=error):
            await (await app.submit(function)).result(60)
    assert await (await app.submit(unruly.terminate_fork)).result(60) == -signal.SIGTERM
    ping = await app.submit(unruly.ping)
    assert await ping.result(60) == worker.pid

    everyone = worker.children(recursive=True)
    for process in (worker, *everyone):  # signal every process, as systemd does
        process.terminate()
    await until(lambda: "waiting for running tasks" in (tmp_path / "log").read_text())
    (tmp_path / "pids").unlink()
    await isolated.result(60)
    assert await asyncio.to_thread(worker.wait) == 0
    assert not any(map(is_alive, everyone + processes))

    lines = [json.loads(line) for line in (tmp_path / "log").read_text().splitlines()]
    assert [line["msg"] for line in lines if line.get("task") == ping.id] == ["task started", "task succeeded"]
    assert all(list(line)[:4] == ["level", "ts", "logger", "msg"] for line in lines)
    assert any("time.sleep(3600)" in line.get("exception", "") for line in lines), "the log shows what blocked"


async def test_worker_survives_leaked_threads_cancelled_asyncio_tasks_and_a_logging_reset(
    app: App, start: Start, tmp_path: Path
) -> None:
    (tmp_path / "careless.py").write_text(CARELESS)
    start("careless:app", f"--endpoints={app.endpoints}", "--queues=other, default")
    (id_,) = (await app.client.tasks.submit([Task(name="hang")])).ids
    assert await app.handle(id_).result(60) == 1
    tasks = [Task(name=name, retries=0) for name in ("cancel_all", "neighbour", "cancel_others")]
    careless, neighbour, tidy = map(app.handle, (await app.client.tasks.submit(tasks)).ids)
    with pytest.raises(TaskFailed, match="CancelledError"):
        await careless.result(60)
    assert await tidy.result(60), "a task sees only the asyncio tasks of its own attempt"
    await neighbour.result(60)
    assert all(line in (tmp_path / "log").read_text() for line in ("worker started", "task started"))


async def test_log_lines_name_their_task_in_any_format(app: App, start: Start, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(LOGGING)
    for own, line in (
        ("", '"msg": "hello", "task": "{0.id}", "name": "{0.name}", "attempt": 1'),
        ("%(kvstore_task_id)s %(kvstore_task_name)s %(kvstore_task_attempt)s %(message)s", "{0.id} {0.name} 1 hello"),
    ):
        tasks = [Task(name=name) for name in ("thread", "coroutine", "child")]
        await app.client.tasks.submit(tasks)
        worker = start("shop:app", f"--endpoints={app.endpoints}", "--until-empty", FORMAT=own)
        assert await asyncio.to_thread(worker.wait, 60) == 0
        log = (tmp_path / "log").read_text()
        assert [log.count(line.format(task)) for task in tasks] == [1, 1, 1], log
    assert {line for line in log.splitlines() if "printed once" in line} == {"printed once"}
    assert '"msg": "paid", "order": 7}' in log
    for fields in ('"msg": "bound", "user": "ann"}', '"msg": "rendered", "order": 8}'):
        assert fields in log
    assert '"msg": "odd", "cells": "{(0, 0): 1}"}' in log
    assert f"0 task succeeded task='{tasks[0].id}'" in log


async def test_output_of_an_isolated_task_is_kept_when_its_process_dies(
    app: App, start: Start, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "printing.py").write_text(PRINTING)
    start("printing:app", f"--endpoints={app.endpoints}", PYTHONUNBUFFERED="")
    (id_,) = (await app.client.tasks.submit([Task(name="say", retries=0)])).ids
    with pytest.raises(TaskFailed):
        await app.handle(id_).result(60)
    assert "last words" in capfd.readouterr().out


async def test_long_log_lines_of_the_worker_and_its_children_are_not_interleaved_in_a_pipe(
    app: App, tmp_path: Path
) -> None:
    (tmp_path / "verbose.py").write_text(VERBOSE)
    runs = {"a": "child", "b": "child", "c": "thread"}
    tasks = [Task(name=name, payload=json.dumps([[letter], {}]).encode()) for letter, name in runs.items()]
    ids = (await app.client.tasks.submit(tasks)).ids
    command = [sys.executable, "-m", "kvstore", "worker", "verbose:app", f"--endpoints={app.endpoints}"]
    environment = {**clean_environment(), "PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"}
    worker = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE)
    output = asyncio.create_task(worker.communicate())
    try:
        for id_ in ids:
            await app.handle(id_).result(60)
    finally:
        worker.terminate()
    messages = [json.loads(line)["msg"] for line in (await output)[1].splitlines()]
    assert [messages.count(letter * 100_000) for letter in runs] == [20, 20, 20]


async def test_thread_left_running_by_a_task_does_not_prevent_the_worker_from_exiting(
    app: App, start: Start, tmp_path: Path
) -> None:
    (tmp_path / "lingering.py").write_text(LINGERING)
    worker = start("lingering:app", f"--endpoints={app.endpoints}")
    (id_,) = (await app.client.tasks.submit([Task(name="linger")])).ids
    await app.handle(id_).result(60)
    worker.terminate()
    assert await asyncio.to_thread(worker.wait, 60) == 0


async def test_no_child_process_outlives_a_killed_worker(app: App, start: Start, tmp_path: Path) -> None:
    worker = start(UNRULY, f"--endpoints={app.endpoints}", "--log-level=WARNING")
    await app.submit(unruly.start_family, str(tmp_path / "pids"))
    await family(tmp_path / "pids")
    everyone = worker.children(recursive=True)
    os.killpg(worker.pid, signal.SIGKILL)
    await until(lambda: not any(map(is_alive, everyone)))
    assert not (tmp_path / "log").read_text()


async def test_worker_keeps_its_lease_while_the_gil_is_held_but_loses_it_when_suspended(
    start: Start, tmp_path: Path
) -> None:
    certificates = Certificates(tmp_path)
    with Cluster(1, tmp_path / "cluster", tls=certificates, flags=["--bcrypt-cost=4"]) as cluster:
        url = cluster.members[0].client_url
        pair = certificates.client
        tls = ChannelTls(ca_file=certificates.ca, cert_file=pair.cert, key_file=pair.key)
        async with Client(url, tls=tls) as client:
            await client.auth.user_add("root", "root")
            await client.auth.user_grant_role("root", "root")
            await client.auth.enable()
        async with App(url, tls=tls, user="root", password="root") as app:
            worker = start(url, program=("-c", SHORT_LEASE), UNRULY_TLS=f"{tls.ca_file} {pair.cert} {pair.key}")
            neighbour = await app.submit(unruly.wait_for_file.using(heartbeat_timeout=3), str(tmp_path / "go"))

            async def is_waiting() -> bool:
                return (await neighbour.info()).progress == "waiting"

            await until(is_waiting)
            await (await app.submit(unruly.hold_gil, 5)).result(60)
            assert await (await app.submit(unruly.ping)).result(60) == worker.pid
            (tmp_path / "go").touch()
            await neighbour.result(60)

            async def has_no_lease() -> bool:
                return not (await app.client.leases()).ids

            worker.suspend()
            await until(has_no_lease)


@pytest.mark.long
async def test_reload_picks_up_source_changes_and_recovers_from_a_syntax_error(
    app: App, start: Start, tmp_path: Path
) -> None:
    async def runs(version: int) -> bool:
        (id_,) = (await app.client.tasks.submit([Task(name="version")])).ids
        return await app.handle(id_).result(60) == version

    source = tmp_path / "reloaded.py"
    source.write_text(RELOADED.format(1))
    start("reloaded:app", "--reload", f"--endpoints={app.endpoints}")
    assert await runs(1)
    source.write_text("def broken(")
    await until(lambda: "waiting for a change" in (tmp_path / "log").read_text())
    source.write_text(RELOADED.format(22))
    assert await runs(22)
