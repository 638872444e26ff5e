"""Tests how the Python client and kvctl cancel the tasks that match filters."""

import asyncio
import sys

import pytest
import typer

from kvstore.client import Client, SyncClient
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import Unavailable
from kvstore.client.tasks import TaskCalls
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks import Worker
from kvstore.tasks.workflows import child
from tests.kvstore.kvctl import in_process
from tests.kvstore.kvctl.workflow_family import ids, run_family
from tests.support.waiting import until

pytestmark = pytest.mark.slow

app = in_process.app  # a fixture
kvctl = in_process.kvctl  # a fixture


async def test_filters_select_the_tasks_of_all_pages_and_no_others(app, kvctl, monkeypatch):
    monkeypatch.setattr("kvstore.client.tasks.finding.PAGE_TASKS", 3)
    monkeypatch.setattr("kvstore.client.tasks.cancelling.CONCURRENCY", 2)
    await app.client.tasks.submit([Task(id=id_, queue="mail") for id_ in "abcdefg"])
    await app.client.tasks.submit([Task(id="other"), Task(id="later", queue="mail", delay_ms=10**7)])
    command = ("task", "cancel", "--queue=mail", "--state=waiting")
    assert sorted((await kvctl(*command, "--dry-run")).out.split()) == list("abcdefg")
    for filter_ in ("--name=x", "--parent=x", "--workflows", "--until=1h ago", "--text=x"):
        assert (await kvctl(*command, filter_, "--yes")).out == "0\n"
    assert (await kvctl(*command, "--yes")).out == "7\n"
    assert await ids(app.client, state="cancelled") == list("abcdefg")
    with SyncClient(app.endpoints) as blocking:
        assert (await asyncio.to_thread(blocking.tasks.cancel_all, queue="mail")).ids == ("later",)


async def test_unclear_selection_cancels_nothing(app, kvctl):
    await app.client.tasks.submit([Task(id="a", payload=b'[["jo.ann@example.com"]]')])
    for filters in ({}, {"queue": ""}, {"until": None}, {"state": "completed"}, {"queue": "kvstore/subscription/a"}):
        with pytest.raises(InvalidOption):
            await app.client.tasks.cancel_all(**filters)
    for wrong in (["--yes"], ["--all"], ["--queue=", "--yes"], ["a", "--dry-run"], ["", "--all", "--yes"]):
        assert (await kvctl("task", "cancel", *wrong)).code == 2
    partial_match = await kvctl("task", "cancel", "--text=ann@example.com", "--yes")
    assert (partial_match.code, partial_match.out) == (1, "0\n")
    assert await ids(app.client, state="waiting") == ["a"]


async def test_only_confirmed_tasks_are_cancelled(app, kvctl, monkeypatch):
    await app.client.tasks.submit([Task(id="shown")])
    with SyncClient(app.endpoints) as blocking:
        monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
        monkeypatch.setattr(typer, "confirm", lambda *_, **__: blocking.tasks.submit([Task(id="new")]))
        assert "refused: new" in (await kvctl("task", "cancel", "--all")).err
    assert await ids(app.client, state="cancelled") == ["shown"]


async def test_run_may_compensate_unless_it_is_forced(app, kvctl):
    await run_family(app)
    assert (await app.client.tasks.cancel_all(everything=True)).ids == ("waiter",)
    assert await ids(app.client, state="cancelled") == []
    await kvctl("task", "cancel", "--all", "--force", "--yes")
    assert await ids(app.client, state="cancelled") == ["waiter"]


async def test_child_is_left_to_its_run_unless_the_filter_names_that_run(app):
    @app.task(queue="idle")
    def refund() -> None: ...

    @app.workflow(queue="sagas")
    async def saga() -> None:
        await (await child(refund)).result()

    run = await app.submit(saga)
    worker = Worker(app, queues=["sagas"])
    working = asyncio.create_task(worker.run())
    await until(lambda: ids(app.client, queue="idle"))
    worker.stop()
    await working
    cancel_all = app.client.tasks.cancel_all
    [refused] = (await cancel_all(queue="idle")).reasons
    for _ in range(2):
        result = await cancel_all(everything=True)
        assert (result.ids, result.reasons) == ((run.id,), {})
    assert (await cancel_all(parent=run.id, dry_run=True)).ids == (refused,)
    assert (await cancel_all(everything=True, force=True)).ids == (run.id, refused)


async def test_messages_and_dead_letters_of_a_subscription_are_not_selected(app):
    async with app.client.consume("mail", topic="orders") as messages:
        for value in "123":
            await app.client.publish("orders", value)
        await messages.failed(await anext(aiter(messages)), "no", final=True)
        await anext(aiter(messages))
        for filters in ({}, {"state": "waiting"}, {"state": "running"}):
            assert (await app.client.tasks.cancel_all(everything=True, **filters)).ids == ()


async def test_queue_that_the_user_may_only_read_is_refused(app):
    auth = app.client.auth
    await app.client.tasks.submit([Task(id=name, queue=name) for name in ("own", "other")])
    for name in ("root", "ann"):
        await auth.user_add(name, "secret")
        await auth.role_add(name)
        await auth.user_grant_role(name, name)
    await auth.role_grant_permission("ann", "readwrite", "kvstore/tasks/own")
    await auth.role_grant_permission("ann", "read", "kvstore/tasks/other")
    await auth.enable()
    async with Client(app.endpoints, user="ann", password="secret") as ann:
        result = await ann.tasks.cancel_all(everything=True)
    assert (result.ids, list(result.reasons)) == (("own",), ["other"])


async def test_task_that_finishes_meanwhile_is_refused_and_an_outage_is_raised(app, monkeypatch):
    async def cancel(_, id_, **__):
        if id_ == "unreachable":
            raise Unavailable("no leader")
        return "done"

    await app.client.tasks.submit([Task(id="quick"), Task(id="unreachable")])
    monkeypatch.setattr(TaskCalls, "cancel", cancel)
    assert (await app.client.tasks.cancel_all(prefix="quick")).reasons == {"quick": "it has finished meanwhile"}
    with pytest.raises(Unavailable):
        await app.client.tasks.cancel_all(everything=True)
