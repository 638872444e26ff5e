"""An app and its workers over a real socket. The member's clock stands still unless a test moves it."""

import asyncio
import os
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import txn
from kvstore.client.errors import InvalidRequest, NotFound, PreconditionFailed
from kvstore.client.tasks import Completed, TaskCalls
from kvstore.pb.tasks_pb2 import Task, TaskWorkResponse
from kvstore.tasks import App, TaskCancelled, TaskFailed, Worker, current
from tests.kvstore.store.services.member import RunningMember
from tests.support.cluster import clean_environment
from tests.support.waiting import until

ROOT = Path(__file__).parents[3]
HANGING = """
import time
from kvstore.tasks import App

app = App()

@app.task
def hang() -> None:
    print("begun", flush=True)
    time.sleep(3600)
"""
app = App()
seen: dict[str, object] = {}


@app.task
async def add(left: int, right: int = 1) -> int:
    return left + right


@app.task(queue="images", retries=1)
def thumbnail(name: str) -> int:
    current().put(f"thumbnails/{name}", name.upper())
    seen["thread"] = threading.current_thread().name
    return len(name)


@app.task(retries=1)
async def fail_once() -> int:
    if current().number == 1:
        raise ValueError("not yet")
    return current().number


@app.task(queue="sums")
def total(text: str) -> str:
    return f"{text} {sum(current().results)}"


@app.task(queue="sums", isolated=True)
def total_in_child() -> int:
    return sum(current().results)


@app.task
async def wait_for_ever() -> None:
    seen["started"] = True
    try:
        await asyncio.Event().wait()
    finally:
        seen["stopped"] = True


@app.task
async def take_once(key: str) -> None:
    current().when(txn.version(key).equals(0))
    current().put(key, "mine")
    current().submit(add, 1, right=2)


@app.task(isolated=True, retries=0)
def in_child(fate: str) -> int:
    if fate == "die":
        os._exit(3)
    if fate == "raise":
        raise ValueError("no")
    assert current().token > 0
    current().progress("half")
    current().put("child", str(os.getpid()))
    return os.getpid()


@app.task(retries=0)
def writes_nowhere() -> None:
    current().put("", "an empty key")


@app.task(retries=0)
def strange() -> object:
    return object()


@asynccontextmanager
async def working(**options: int) -> AsyncIterator[Worker]:
    worker = Worker(app, **options)
    running = asyncio.create_task(worker.run())
    try:
        yield worker
    finally:
        worker.stop()
        await running


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    seen.clear()
    async with RunningMember(tmp_path / "state") as member:
        app.endpoints = member.url
        async with app:
            yield member


async def test_task_result_is_the_return_value_of_its_function(member: RunningMember) -> None:
    waiting = await app.submit(add, 40, right=2)
    async with working():
        assert await waiting.result(20) == 42
        assert await (await app.submit(thumbnail, "cat.png")).result(20) == 7
    assert (await app.client.get("thumbnails/cat.png")).value == b"CAT.PNG"
    assert str(seen["thread"]).startswith("task")
    assert await add(1, 2) == 3, "the function itself can still be called"


async def test_failed_attempt_is_retried_and_a_final_failure_is_raised(member: RunningMember) -> None:
    async with working():
        once = await app.submit(fail_once)
        while (await once.info()).state != "delayed":
            await asyncio.sleep(0.01)
        assert "ValueError: not yet" in (await once.info()).error
        member.server.clock += 2
        assert await once.result(20) == 2
        with pytest.raises(TaskFailed, match="must be JSON"):
            await (await app.submit(strange)).result(20)


async def test_a_result_that_the_cluster_refuses_fails_the_task(member: RunningMember) -> None:
    async with working():
        with pytest.raises(TaskFailed, match="key is not provided"):
            await (await app.submit(writes_nowhere)).result(20)


async def test_false_transaction_condition_fails_the_attempt(member: RunningMember) -> None:
    async with working():
        assert await (await app.submit(take_once, "k")).result(20) is None
        with pytest.raises(TaskFailed, match="a condition of the task's transaction was false"):
            await (await app.submit(take_once.using(retries=0), "k")).result(20)
        tasks, _ = await app.client.tasks.find()
        assert sorted(one.name for one in tasks) == ["add", "take_once", "take_once"]


async def test_transaction_writes_keys_and_submits_tasks_atomically(member: RunningMember) -> None:
    for expected in (True, False):
        async with app.transaction(must_commit=False) as change:
            change.when(txn.version("orders/7").equals(0))
            change.put("orders/7", "cat")
            id_ = change.submit(add, 7)
        assert change.succeeded is expected
        if expected:
            assert (await app.handle(id_).info()).state == "waiting"
        else:
            with pytest.raises(NotFound):
                await app.handle(id_).info()


async def test_the_last_task_of_a_group_gets_the_results_in_order(
    member: RunningMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.tasks.attempt.group_results.RESULTS_MAX", 4)
    monkeypatch.setattr("kvstore.tasks.app.PART_TASKS", 3)
    handle = await app.submit_group([add.task(number, 1) for number in range(10)], total, "in all")
    assert (await handle.info()).state == "blocked"
    async with working():
        assert await handle.result(20) == "in all 55"
        assert await (await app.submit_group([add.task(1), add.task(2)], total_in_child)).result(60) == 5


async def test_schedule_submits_its_task_when_due(member: RunningMember) -> None:
    await app.schedule("tidy", add.task(1, right=1), every=60)
    (schedule,) = await app.client.tasks.schedules()
    assert (schedule.name, schedule.task, schedule.queue, schedule.every) == ("tidy", "add", "default", 60)
    async with working():
        member.server.clock += 61
        while not (schedule := (await app.client.tasks.schedules())[0]).last_id:
            await asyncio.sleep(0.01)
        assert await app.handle(schedule.last_id).result(20) == 2
    await app.client.tasks.delete_schedule("tidy")
    assert await app.client.tasks.schedules() == []
    with pytest.raises(NotFound, match="no such schedule"):
        await app.client.tasks.delete_schedule("tidy")


async def test_cancelling_stops_the_function(member: RunningMember) -> None:
    async with working():
        handle = await app.submit(wait_for_ever)
        await until(lambda: "started" in seen)
        assert await handle.cancel() == "running"
        with pytest.raises(TaskCancelled):
            await handle.result(20)
        assert seen["stopped"]


async def test_cancellation_does_not_interrupt_a_task_that_is_completing(
    member: RunningMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    complete = TaskCalls.complete
    async with working() as worker:

        async def cancelled_meanwhile(calls: TaskCalls, id_: str, token: int, *rest: Any, **more: Any) -> Completed:
            worker._dispatcher.dispatch(None, None, TaskWorkResponse(cancelled=[token]))  # type: ignore[arg-type]
            await asyncio.sleep(0)  # a cancellation would take effect here
            return await complete(calls, id_, token, *rest, **more)

        monkeypatch.setattr(TaskCalls, "complete", cancelled_meanwhile)
        assert await (await app.submit(add, 1)).result(5) == 2


async def test_stopping_worker_releases_unfinished_tasks(member: RunningMember) -> None:
    worker = Worker(app, grace=0.1)
    running = asyncio.create_task(worker.run())
    handle = await app.submit(wait_for_ever)
    await until(lambda: "started" in seen)
    worker.stop()
    await running
    info = await handle.info()
    assert (info.state, info.attempt) == ("waiting", 0)


@pytest.mark.slow
async def test_worker_process_exits_without_waiting_for_a_hung_function(member: RunningMember, tmp_path: Path) -> None:
    (tmp_path / "hanging.py").write_text(HANGING)
    handle = app.handle((await app.client.tasks.submit([Task(name="hang")])).ids[0])
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "kvstore", "worker", "hanging:app", "--grace=0", f"--endpoints={member.url}"),
        cwd=tmp_path,
        stdout=asyncio.subprocess.PIPE,
        env={**clean_environment(), "PYTHONPATH": str(ROOT)},
    )
    try:
        assert process.stdout is not None
        assert await process.stdout.readline() == b"begun\n"
        process.terminate()
        assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
    assert (await handle.info()).state == "waiting"


@pytest.mark.slow
async def test_child_process_crash_fails_only_its_attempt(member: RunningMember) -> None:
    async with working():
        pid = await (await app.submit(in_child, "live")).result(60)
        assert pid != os.getpid()
        assert (await app.client.get("child")).value == str(pid).encode()
        for fate, error in (("die", "child process exited unexpectedly"), ("raise", "ValueError: no")):
            with pytest.raises(TaskFailed, match=error):
                await (await app.submit(in_child, fate)).result(60)
        assert await (await app.submit(in_child, "live")).result(60) != os.getpid()


async def test_worker_whose_lease_is_revoked_stops_its_tasks_and_registers_again(member: RunningMember) -> None:
    async with working(grace=0):  # the endless task is assigned again, and would use up the grace period
        await app.submit(wait_for_ever)
        await until(lambda: "started" in seen)
        (lease,) = (await app.client.leases()).ids
        await app.client.lease_revoke(lease)
        await until(lambda: "stopped" in seen)
        assert await (await app.submit(add, 1)).result(20) == 2


async def test_invalid_requests_are_rejected_with_the_reason(member: RunningMember) -> None:
    tasks = app.client.tasks
    for task, text in (
        (Task(priority=256), "a priority must be 0 to 255"),
        (Task(queue="a\nb"), "the name of a queue must be"),
        (Task(id="x" * 129), "a task's id must be"),
        (Task(delay_ms=-1), "delay_ms is -1"),
    ):
        with pytest.raises(InvalidRequest, match=text):
            await tasks.submit([task])
    for when, text in (
        ({}, "either `cron` or `every_ms`"),
        ({"every": 0.5}, "at least one second"),
        ({"cron": "61 * * * *"}, "invalid minute"),
        ({"cron": "* * * * * *"}, "five fields"),
        ({"cron": "0 0 30 2 *"}, "50 years|invalid"),
        ({"cron": "0 0 * * *", "time_zone": "Europe/Nowhere"}, "unknown time zone 'Europe/Nowhere'"),
        ({"cron": "0 0 * * *", "time_zone": "../etc/passwd"}, "unknown time zone"),
    ):
        with pytest.raises(InvalidRequest, match=text):
            await app.schedule("s", add.task(1), **when)  # type: ignore[arg-type]
    with pytest.raises(InvalidRequest, match="cannot have an id, a unique key"):
        await app.schedule("s", add.using(unique_key="k").task(1), every=9)
    with pytest.raises(InvalidRequest, match="a group cannot have a unique key"):
        await app.submit_group([add.using(unique_key="k").task(1)], total, "")
    with pytest.raises(InvalidRequest, match="the request has no task"):
        await tasks.submit([])
    with pytest.raises(InvalidRequest, match="same id"):
        await tasks.submit([Task(id="a"), Task(id="a")])
    for rate in (1e-300, -1.0, float("nan"), float("inf")):
        with pytest.raises(InvalidRequest, match="a rate must be"):
            await tasks.set_queue("q", rate=rate)
    with pytest.raises(PreconditionFailed, match="this attempt is over"):
        await tasks.complete("a", 1)
    with pytest.raises(NotFound, match="no such task"):
        await tasks.get("a")
    with pytest.raises(TypeError, match="must be JSON"):
        await app.submit(add, b"bytes")  # type: ignore[arg-type]


async def test_prefetched_tasks_wait_for_a_slot_and_are_released_on_stop(member: RunningMember) -> None:
    first = await app.submit(wait_for_ever)
    others = [await app.submit(add, number) for number in range(3)]
    async with working(concurrency=1, prefetch=2) as worker:
        await until(lambda: seen.get("started"))
        assert [(await one.info()).state for one in others] == ["running", "running", "waiting"]
        worker.stop()
        await first.cancel()
    found = [await one.info() for one in others]
    assert [(one.state, one.attempt) for one in found] == [("waiting", 0)] * 3
    async with working(concurrency=1, prefetch=2):
        assert [await one.result(20) for one in others] == [1, 2, 3]
