"""Tests App as programs use it: options, argument names, waiting for results, event loops, reads and inline runs."""

import asyncio
import functools
import sys
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from grpc.aio import AioRpcError, insecure_channel

from kvstore.client.errors import InvalidRequest, NoSpace, NotFound
from kvstore.client.recipes.session import Session
from kvstore.errors import NO_LEADER, TOO_MANY_REQUESTS
from kvstore.pb.tasks_pb2 import Task, TaskGetRequest, TaskState
from kvstore.pb.tasks_pb2_grpc import TasksStub
from kvstore.tasks import App, Attempt, InlineAttempt, InvalidOption, Retry, SyncApp, Worker, current
from tests.kvstore.store.services.member import RunningMember
from tests.support.cluster import clean_environment
from tests.support.waiting import until

NAMES = dict.fromkeys(("self", "function", "task", "tasks", "name", "cron", "timeout", "args", "kwargs", "queue"), 1)
FORKING = """
import asyncio, os, sys
from kvstore.tasks import App, SyncApp

app = App(sys.argv[1])
ping = app.task(name="ping")(lambda: None)
jobs = SyncApp(app)
loop = asyncio.new_event_loop()
handles = loop.run_until_complete(app.submit(ping)), jobs.submit(ping)
if not os.fork():
    asyncio.run(handles[0].info()), handles[1].info(), asyncio.run(app.submit(ping)), jobs.submit(ping)
    sys.exit()
assert os.wait()[1] == 0
loop.run_until_complete(app.submit(ping)), jobs.submit(ping)
"""
app = App()


@app.task
def anything(*args: Any, **kwargs: Any) -> list[str]:
    return list(kwargs)


@app.task
def double(price: Decimal) -> Decimal:
    return 2 * price


@app.task(retries=0)
def count(key: str) -> None:
    current().put(key, str(int(current().get(key) or 0) + 1))


@app.task(retries=0)
async def count_async(key: str) -> None:
    current().put(key, str(int(await current().aget(key) or 0) + 1))


@app.task(retries=0, isolated=True)
def count_in_child(key: str) -> None:
    count(key)


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "state", quota_backend_bytes=8 << 20) as member:
        app.endpoints = member.url
        async with app:
            yield member


@pytest.fixture
async def worker(member: RunningMember) -> AsyncIterator[Worker]:
    worker = Worker(app)
    running = asyncio.create_task(worker.run())
    yield worker
    worker.stop()
    await running


async def ids(state: str = "") -> list[str]:
    return [one.id for one in (await app.client.tasks.find("default", state, limit=1000))[0]]


# Options and arguments


@pytest.mark.parametrize(
    ("option", "values"),
    [
        ("delay", [-1, float("nan"), float("inf"), 10**400, "soon", None, True, timedelta(-1), datetime.now(UTC)]),
        ("start_time", [datetime(2030, 1, 1), 1.8e12, timedelta(1), datetime(1, 1, 1, tzinfo=UTC)]),
        ("priority", [-1, 256, 1.5, "1"]),
        ("retries", [-1, 2**32, None]),
        ("queue", ["a\nb", "x" * 129, b"q", "\ud800", "kvstore/subscription/s"]),
        ("id", ["kvstore/id/mine", 7]),
        ("retry", [3]),
    ],
)
def test_invalid_task_option_is_rejected_immediately(option: str, values: list[Any]) -> None:
    for value in values:
        with pytest.raises(InvalidRequest, match=option):
            anything.using(**{option: value})
        with pytest.raises(InvalidRequest, match=option):
            App().task(**{option: value})(lambda: None)


def test_timedelta_and_datetime_options_are_converted() -> None:
    task = anything.using(delay=timedelta(minutes=1), start_time=datetime.fromtimestamp(5, UTC), keep=1e-6).task()
    assert (task.delay_ms, task.start_time_ms, task.keep_ms) == (60_000, 5000, 1)
    assert Retry(after=timedelta(minutes=1)).after == 60
    assert Retry(after=datetime(2020, 1, 1, tzinfo=UTC)).after == 0


async def test_invalid_call_is_rejected_without_sending_a_request() -> None:
    for call, text in (
        (app.submit(double), "do not fit the task double: missing a required argument: 'price'"),
        (app.submit(double, 1, prize=1), "prize"),
        (app.submit(print), "registered with @app.task"),
        (app.submit_group([double], anything), "a group consists of tasks"),
        (app.schedule("s", anything, every=5), "task must be a Task"),
        (app.schedule("s", anything.task(), every=float("nan")), "every must be"),
        (app.schedule("s", anything.task(), every=5, queue="q"), "no option queue"),
        (app.schedule("s", anything.task(), cron=5), "cron must be text"),
        (app.handle("a").result(float("nan")), "timeout must be"),
    ):
        with pytest.raises(InvalidOption, match=text):
            await call
    assert App().task(name="stub")(lambda: None).task(1).payload == b"[[1],{}]"
    with pytest.raises(ValueError, match="already registered"):
        app.task(name="double")(lambda: None)
    with pytest.raises(InvalidOption, match="generator"):
        App().task(lambda: (yield))
    with pytest.raises(InvalidOption, match="has no name"):
        App().task(functools.partial(abs, 1))


async def test_a_task_may_have_any_parameter_names(worker: Worker) -> None:
    def blocking() -> list[str]:
        with SyncApp(app) as jobs:
            return [jobs.submit(anything, **NAMES).id, jobs.submit_group([], anything, **NAMES).id]

    async with app.transaction() as change:
        submitted = [change.submit(anything, **NAMES)]
    submitted += await asyncio.to_thread(blocking)
    submitted.append((await app.submit(anything, **NAMES)).id)
    submitted.append((await app.submit_group([anything.task(**NAMES)], anything, **NAMES)).id)
    for id_ in submitted:
        assert await app.handle(id_).result(20) == list(NAMES)
    assert anything(**NAMES) == InlineAttempt().run(anything, **NAMES) == list(NAMES)


async def test_results_have_their_declared_types(worker: Worker) -> None:
    handle = await app.submit(double, Decimal("1.10"))
    assert repr(await handle.result(20)) == repr(await app.handle(handle.id).result(0)) == "Decimal('2.20')"


# Groups, schedules and the quota


async def test_large_group_is_submitted_atomically(member: RunningMember) -> None:
    tasks = [anything.task("x" * 4000)] * 600
    with pytest.raises(InvalidRequest, match="priority"):
        await app.submit_group([*tasks, Task(priority=256)], anything)
    assert await ids() == []
    handle = await app.submit_group(iter(tasks), anything)
    assert (await handle.info()).progress == "0/600"
    assert (await app.client.tasks.queues())[0].waiting == 600


async def test_unchanged_schedule_keeps_its_next_run_time(member: RunningMember) -> None:
    async def next_ms(every: Any) -> int:
        await app.schedule("s", anything.task(), every=every)
        return (await app.client.tasks.schedules())[0].next_ms

    first = await next_ms(60)
    member.server.clock += 30
    assert await next_ms(timedelta(minutes=1)) == first
    assert await next_ms(61) == first + 31_000
    with pytest.raises(InvalidRequest, match="unknown time zone"):
        await app.schedule("s", anything.task(), every=60, time_zone="Nowhere")


async def test_a_full_cluster_takes_no_new_work_but_can_be_drained(member: RunningMember) -> None:
    tasks = app.client.tasks
    await app.schedule("s", anything.task(), every=60)
    with pytest.raises(NoSpace):  # noqa: PT012
        for _ in range(9):
            await app.submit(anything.using(keep=1), "x" * 1_000_000)
    with pytest.raises(NoSpace):
        await app.client.put("the rest", bytes(1_500_000))
    with pytest.raises(NoSpace):
        await app.schedule("new", anything.task(), every=60)
    await app.schedule("s", anything.task(), every=60)
    member.server.clock += 61
    while not (await tasks.schedules())[0].skipped:
        await asyncio.sleep(0.01)
    with pytest.raises(NoSpace):
        await app.client.lease_grant(1000)
    async with Session(app.client, 1000, outlasts_outages=True) as session:
        stream = aiter(tasks.work(session.lease, ["default"], 1))
        done = 0
        while done < 7:
            for attempt in (await anext(stream)).attempts:
                with pytest.raises(NoSpace):
                    await tasks.complete(attempt.task.id, attempt.token, tasks=[Task()])
                done += (await tasks.complete(attempt.task.id, attempt.token, b"1")).completed
        await stream.aclose()
    member.server.clock += 2
    await until(lambda: member.server.store.task_bytes < 1000)


# Waiting


@pytest.mark.parametrize("error", [NO_LEADER, TOO_MANY_REQUESTS])
async def test_result_keeps_waiting_during_an_outage(member: RunningMember, worker: Worker, monkeypatch, error) -> None:
    monkeypatch.setattr("kvstore.tasks.handle.POLL_SECONDS", 0.05)
    monkeypatch.setattr("kvstore.tasks.handle.RETRY_SECONDS", 0.01)
    handle = await app.submit(double, 2)
    await handle.result(20)
    member.server.read_error, before = error, member.server.barriers
    waiting = asyncio.create_task(handle.result())
    with pytest.raises(TimeoutError, match=handle.id):
        await handle.result(timedelta(milliseconds=100))
    await until(lambda: waiting.done() or member.server.barriers > before + 6)
    member.server.read_error = None
    assert await waiting == 4


async def test_calls_that_wait_for_the_same_task_each_count_against_the_limit(
    member: RunningMember, monkeypatch
) -> None:
    monkeypatch.setattr("kvstore.queues.services.tasks.service.WAITING_MAX", 2)
    monkeypatch.setattr("kvstore.queues.services.tasks.service.WAIT_SECONDS", 3600)
    async with insecure_channel(member.url.removeprefix("http://")) as channel:
        for _ in range(2):  # the second round shows that calls stop counting once they have a response
            handle = await app.submit(anything)
            request = TaskGetRequest(id=handle.id, wait=True)
            calls = asyncio.as_completed([TasksStub(channel).Get(request) for _ in range(3)], timeout=30)
            with pytest.raises(AioRpcError, match=TOO_MANY_REQUESTS.message):
                await next(calls)
            assert not member.server.waiting_room.lanes["/kvstore.v1.Tasks/Get"].window.used, "a waiter holds a place"
            await handle.cancel()
            assert [(await call).status.state for call in calls] == [TaskState.CANCELLED] * 2


async def test_result_raises_on_a_timeout_or_an_unknown_task(member: RunningMember) -> None:
    with pytest.raises(TimeoutError):
        await (await app.submit(anything)).result(0)
    with pytest.raises(NotFound, match=r"gone; a finished task is deleted after its `keep`.* a restore"):
        await app.handle("gone").result()


# Event loops and processes


async def test_app_works_on_several_event_loops_and_closes_their_connections(member: RunningMember) -> None:
    clients = []

    async def submit() -> Any:
        clients.append(app.client)
        return await app.submit(anything)

    def in_two_loops() -> str:
        return asyncio.run(asyncio.run(submit()).info()).state

    assert await asyncio.gather(*[asyncio.to_thread(in_two_loops) for _ in range(3)]) == ["waiting"] * 3
    assert {client._pool.endpoints[0].channel.get_state().name for client in clients} == {"SHUTDOWN"}
    client = app.client
    async with app:
        pass
    assert app.client is client, "the outer block still uses the connection"


@pytest.mark.slow
async def test_an_app_works_on_both_sides_of_a_fork(member: RunningMember) -> None:
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", FORKING, member.url, env=clean_environment())
    assert await process.wait() == 0
    assert len(await ids()) == 6


# Reading keys


@pytest.mark.slow
async def test_task_can_read_keys_in_a_thread_a_coroutine_or_a_child_process(worker: Worker) -> None:
    for function in (count, count_async, count_in_child):
        await (await app.submit(function, "n")).result(60)
    assert (await app.client.get("n")).value == b"3"


async def test_tasks_writes_commit_only_if_the_keys_it_read_are_unchanged(member: RunningMember) -> None:
    async def commits(*, check: bool) -> bool:
        attempt = Attempt("a", 1, print, app=app)
        before = await attempt.aget("read", check=check)
        assert attempt.request() is None
        await app.client.put("read", (before or b"") + b"x")
        assert (await attempt.aget("read", check=check) == before) == check
        attempt.put("written", "1")
        attempt.put("written", "2")
        assert await attempt.aget("written") == b"2"
        with pytest.raises(TypeError, match="aget"):
            attempt.get("read")
        return bool((await app.client.tasks.submit([Task()], attempt.request())).ids)

    assert [await commits(check=check) for check in (True, True, False)] == [False, False, True]


# Without a cluster


def test_task_runs_inline_without_a_cluster() -> None:
    @App().task
    async def sell(item: str) -> int:
        await count_async(f"sold/{item}")
        current().delete("stock/", prefix=True)
        current().submit(double, Decimal(1))
        for progress in (0.5, b"\xff", "\ud800", "x" * 999):
            current().progress(progress)
        if current().number == 1:
            raise Retry(after=5)
        return sum(current().results)

    attempt = InlineAttempt({"sold/cat": "4", "stock/cat": "1"}, number=2, results=[1, 2])
    assert attempt.run(sell, "cat") == 3
    assert (attempt.get("sold/cat"), attempt.get("stock/cat")) == (b"5", None)
    assert [task.name for task in attempt.tasks] == ["double"]
    assert attempt.reported == ["0.5", "\ufffd", "?", "x" * 64 + " [...] " + "x" * 57]
    with pytest.raises(Retry):
        asyncio.run(InlineAttempt().arun(sell, "cat"))
    with pytest.raises(LookupError, match="InlineAttempt"):
        count("n")
