"""Tests how an app learns about failed tasks, how it declares schedules, and that throttling uses up no attempts."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import structlog

from kvstore.client import task_ids
from kvstore.client.errors import (
    InvalidRequest,
    NoSpace,
    NotFound,
    PermissionDenied,
    PreconditionFailed,
    RateLimited,
    RequestTooLarge,
)
from kvstore.client.tasks import TaskCalls
from kvstore.embedded import Member
from kvstore.pb.tasks_pb2 import Task
from kvstore.store.state.quota_commands import EVERYONE
from kvstore.tasks import App, InvalidOption, TaskFailed, Worker, current
from tests.kvstore.kvctl.processes import run
from tests.kvstore.tasks.workers import working


@pytest.fixture(scope="module")
def member() -> Iterator[Member]:
    with Member() as member:
        yield member


@pytest.fixture
async def app(member: Member, request: pytest.FixtureRequest) -> AsyncIterator[App]:
    async with App(member.address, task_defaults={"queue": request.node.name, "backoff": 0}) as app:
        yield app


async def drain(app: App) -> None:
    await asyncio.wait_for(Worker(app, until_empty=True).run(), 60)


def record_failure(prefix: str) -> None:
    failure = current().failure
    current().put(prefix + failure.id, f"{failure.name} {failure.attempts} {failure.error.splitlines()[-1]}")


def describe_results() -> list[str]:
    return [type(one).__name__ for one in current().results]


@pytest.mark.slow
@pytest.mark.parametrize("isolated", [False, True])
async def test_failure_handlers_and_final_group_tasks_receive_the_failures(app: App, isolated: bool) -> None:
    app.task_defaults["on_failure"] = app.task(isolated=isolated)(record_failure).task("failed/")
    invert = app.task(name="invert", retries=1, backoff=0.5)(lambda number: 1 / number)
    final = app.task(isolated=isolated, allow_failures=True)(describe_results)
    tasks = [invert.task(number) for number in (0, 1, 2)]
    group = await app.submit_group(tasks, final)
    await app.handle(tasks[2].id).cancel()
    await drain(app)
    assert await group.result(0) == ["TaskFailed", "float", "TaskCancelled"]
    found = await app.client.get(f"failed/{group.id}", prefix=True)
    assert [one.value for one in found.kvs] == [b"invert 2 ZeroDivisionError: division by zero"]
    await app.handle(tasks[0].id).dismiss()
    with pytest.raises(NotFound):
        await app.handle(tasks[0].id).info()


def count_visit() -> None:
    current().increment("visits/count", 2, ttl=1000)
    current().put("visits/last", "ann", ttl=2000)


@pytest.mark.slow
async def test_isolated_task_can_increment_counters_and_set_ttls(app: App) -> None:
    function = app.task(isolated=True)(count_visit)
    await app.client.put("visits/last", "bob")
    await app.submit(function)
    await drain(app)
    kvs = (await app.client.get("visits/", prefix=True)).kvs
    assert [kv.value for kv in kvs] == [b"2", b"ann"]
    assert [await app.client.ttl(kv.key) for kv in kvs] == pytest.approx([1000, 2000], abs=200)


async def test_a_deadline_stops_a_running_task(app: App) -> None:
    @app.task(deadline=0.3)
    async def hang() -> None:
        await asyncio.Event().wait()

    handle = await app.submit(hang)
    await drain(app)
    with pytest.raises(TaskFailed, match="deadline"):
        await handle.result(0)


async def test_completion_over_a_size_limit_is_not_retried(app: App) -> None:
    @app.task
    def exceed(kind: str) -> str:
        if kind == "raised":
            raise RequestTooLarge("too large")
        current().tasks += [Task() for _ in range(1001 if kind == "tasks" else 0)]
        for number in range(200 if kind == "operations" else 0):
            current().put(str(number))
        return "x" * {"large": 1_700_000, "huge": 5_000_000}.get(kind, 0)

    handles = [await app.submit(exceed, kind) for kind in ("raised", "tasks", "operations", "large", "huge")]
    await drain(app)
    for handle in handles:
        info = await handle.info()
        assert (info.state, info.attempt) == ("failed", 1), info.error


async def test_a_completion_over_a_quota_fails_the_attempt(app: App) -> None:
    await app.client.set_prefix_quota("small/", max_bytes=10)
    handle = await app.submit(app.task(name="write", retries=1)(lambda: current().put("small/a", "x" * 100)))
    await drain(app)
    info = await handle.info()
    assert (info.state, info.attempt, "quota" in info.error) == ("failed", 2, True)


async def test_being_throttled_costs_no_attempt(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    in_task = [RateLimited("later")]
    in_completion = [NoSpace("full"), RateLimited("later")]
    complete = TaskCalls.complete

    async def throttled(*args: Any, **kwargs: Any) -> Any:
        if in_completion:  # The worker waits a second after each error, which adds up to more than the run timeout.
            raise in_completion.pop()
        return await complete(*args, **kwargs)

    @app.task(retries=0, run_timeout=1.5)
    async def call() -> int:
        if in_task:
            raise in_task.pop()
        return current().number

    monkeypatch.setattr(TaskCalls, "complete", throttled)
    async with working(app):
        assert await (await app.submit(call)).result(60) == 1


async def test_a_run_timeout_during_rate_limited_calls_costs_no_attempt(app: App) -> None:
    tokens = []

    @app.task(retries=0, run_timeout=1)
    async def poll() -> int:
        tokens.append(current().token)
        while len(tokens) == 1:
            await asyncio.gather(*[app.client.get("key") for _ in range(20)])
        return current().number

    await app.client.set_user_quota(EVERYONE, max_requests_per_second=10)
    try:
        async with working(app):
            assert await (await app.submit(poll)).result(60) == 1
    finally:
        await app.client.remove_user_quota(EVERYONE)


async def test_log_records_name_their_task(app: App, caplog: pytest.LogCaptureFixture) -> None:
    speak = app.task(name="speak")(lambda: logging.getLogger("shop").warning("hello", extra={"task_id": 7}))
    async with working(app):
        await (handle := await app.submit(speak)).result(60)
    (record,) = [one for one in caplog.records if one.name == "shop"]
    assert (record.kvstore_task_id, record.kvstore_task_name, record.kvstore_task_attempt) == (handle.id, "speak", 1)


async def test_embedded_worker_reports_failures_through_standard_logging(
    app: App, caplog: pytest.LogCaptureFixture
) -> None:
    configuration = structlog.get_config()  # the embedded member has configured structlog
    structlog.reset_defaults()
    try:
        await app.submit(app.task(name="divide", retries=0)(lambda: 1 / 0))
        await drain(app)
    finally:
        structlog.configure(**configuration)
    (message,) = [one for one in caplog.messages if "task attempt failed" in one]
    assert "\nTraceback" in message


async def test_options_without_effect_are_refused(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    app.name, function = "strict", app.task(describe_results)
    with pytest.raises(InvalidOption, match="cannot have an id"):
        app.declare_schedule("s", function.using(id="x").task(), every=60)
    for handler in (function.using(id="x"), function.using(allow_failures=True)):
        with pytest.raises(InvalidOption, match="cannot have"):
            function.using(on_failure=handler)
    with pytest.raises(InvalidRequest, match="final task of a group"):
        await app.submit(function.using(allow_failures=True))
    await app.submit_group([], function.using(allow_failures=True))
    with monkeypatch.context() as patch:
        patch.setattr(task_ids, "time", SimpleNamespace(time_ns=lambda: time.time_ns() - 86_400 * 10**9))
        made_yesterday = function.task()
    function.using(on_failure=made_yesterday)


async def test_pausing_a_schedule_does_not_undo_a_concurrent_change(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    read = TaskCalls._schedules

    async def overtaken(*args: Any) -> Any:
        monkeypatch.setattr(TaskCalls, "_schedules", read)
        found = await read(*args)
        await app.schedule("raced", Task(name="new"), every=3600)
        return found

    await app.schedule("raced", Task(name="old"), every=3600)
    monkeypatch.setattr(TaskCalls, "_schedules", overtaken)
    await app.client.tasks.pause_schedule("raced")
    found = [(one.task, one.paused) for one in await app.client.tasks.schedules() if one.name == "raced"]
    await app.client.tasks.delete_schedule("raced")
    assert found == [("new", True)]


async def test_deploy_removes_only_its_own_obsolete_schedules_and_keeps_paused_ones_paused(app: App) -> None:
    async def deploy(owner: str, *names: str, every: int = 3600) -> None:
        async with App(app.endpoints, name=owner) as deployed:
            for name in names:
                deployed.declare_schedule(name, Task(name="report"), every=every)
            await drain(deployed)

    await app.schedule("manual", Task(name="report"), every=3600)
    await asyncio.gather(deploy("blog", "feed"), deploy("shop", "kept", "obsolete"))
    await app.client.tasks.pause_schedule("kept")
    await deploy("shop", "kept", every=60)
    for name, text in (("manual", "not declared by an app"), ("feed", "belongs to the app blog")):
        with pytest.raises(PreconditionFailed, match=text):
            await deploy("shop", name)
        with pytest.raises(PreconditionFailed, match=text):
            await app.client.tasks.delete_schedule(name, owner="shop")
    found = [(one.name, one.owner, one.every, one.paused) for one in await app.client.tasks.schedules()]
    assert found == [("feed", "blog", 3600, False), ("kept", "shop", 60, True), ("manual", "", 3600, False)]
    with pytest.raises(InvalidOption, match="give the app a name"):
        await app.sync_schedules()


@pytest.mark.slow
async def test_app_needs_permissions_on_its_queues_and_on_its_failure_handlers_queues() -> None:
    with Member() as member:
        async with App(member.address) as admin, App(member.address, name="shop", user="shop", password="p") as app:
            auth = admin.client.auth
            for name in ("root", "shop"):
                await auth.user_add(name, "p")
                await auth.role_add(name)
                await auth.user_grant_role(name, name)
            await auth.role_grant_permission("shop", "readwrite", "kvstore/tasks/default")
            await auth.role_grant_permission("shop", "write", "kvstore/tasks/inbox")
            await auth.enable()
            for task in (Task(on_failure={"on_failure": {"queue": "other"}}), Task(queue="inbox", on_failure={})):
                with pytest.raises(PermissionDenied):
                    await app.client.tasks.submit([task])
                with pytest.raises(PermissionDenied):
                    await app.schedule("s", task, every=3600)
            with pytest.raises(PermissionDenied):
                await app.client.tasks.queues("inbox")
            app.declare_schedule("s", Task(on_failure={"queue": "inbox"}), every=3600)
            await drain(app)
            assert len(await app.client.tasks.schedules(owner="shop")) == 1
            paused = run("kvctl", f"--endpoints={member.address}", "--user=shop:p", "task", "schedule", "s", "--pause")
            assert b"paused" in paused.ok()
