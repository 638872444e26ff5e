"""Transactions that submit tasks support every txn operation, and report their outcome."""

import asyncio
import inspect
from contextlib import nullcontext

import pytest
from structlog.testing import capture_logs

from kvstore.client import errors, txn
from kvstore.client.durations import InvalidOption
from kvstore.client.tasks import TaskCalls
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks import App, InlineAttempt, NotCommitted, SyncApp, TaskFailed, current
from kvstore.tasks.change import Change
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.tasks.workers import working


@App().task(queue="idle")
def mail(number=0): ...


@pytest.fixture
async def member(tmp_path):
    async with RunningMember(tmp_path / "state") as member:
        yield member


@pytest.fixture
async def app(member):
    async with App(member.url, timeout=30) as app:
        yield app


def test_change_has_a_method_for_each_txn_operation():
    builders = inspect.getmembers(txn, callable)
    names = {name for name, builder in builders if (inspect.getdoc(builder) or "").startswith("Build a")}
    assert {"put", "increment", "submit", "txn"} <= names <= set(dir(Change))


async def test_a_transaction_commits_each_kind_of_operation_with_its_task(app):
    client = app.client
    await client.txn(then=[txn.put("kept", "old", ttl=500), txn.put("later", "")])
    async with app.transaction() as change:
        change.increment("count", 2)
        change.increment("count", 3)
        assert await change.aget("count") == b"5"
        assert 400 < await change.attl("kept") <= 500
        change.put("kept", "new", keep_ttl=True)
        change.expire("later", 100)
        change.message("orders", "a cat")
        change.txn([txn.version("kept").equals(0)], otherwise=[txn.put("nested", ttl=100)])
        id_ = change.submit(mail)
    assert (change.succeeded, change.ids, change.duplicates, change.result.responses[0].value) == (True, (id_,), (), 5)
    assert [round(await client.ttl(key), -2) for key in ("kept", "later", "nested")] == [500, 100, 100]
    assert await client.topics() == ["orders"]


async def test_a_transaction_fails_if_a_key_that_it_read_has_changed(app):
    async with app.transaction(must_commit=False) as change:
        change.put("copy", await change.aget("key") or "none")
        await app.client.put("key", "new")
    assert not change.succeeded
    assert not (await app.client.get("copy")).kvs


@pytest.mark.parametrize("options", [{"id": "order"}, {"unique_key": "order"}])
async def test_duplicate_submission_is_reported_as_a_duplicate(app, options):
    once = mail.using(**options)
    first = await app.submit(once)
    second = await app.submit(once)
    assert (first.duplicate, second.duplicate, second.id) == (False, True, first.id)
    for write in (Change.put, Change.increment, lambda *_: None):
        async with app.transaction(must_commit=False) as change:
            write(change, "key")
            id_ = change.submit(once)
        assert (change.succeeded, change.duplicates) == (False, (id_,))
    assert not (await app.client.get("key")).kvs
    done = await app.client.txn(then=[txn.submit(once.task()), txn.increment("key"), txn.submit(mail.task())])
    old, count, new = done.responses
    assert (old.id, old.duplicate, count.value, new.duplicate) == (first.id, True, 1, False)
    assert (await app.client.tasks.get(new.id)).state == "waiting"


@pytest.mark.parametrize("size", [2, 600])
async def test_duplicate_group_is_reported_as_a_duplicate(app, size):
    handles = [await app.submit_group([mail.task() for _ in range(size)], mail.using(id="all")) for _ in range(2)]
    assert [one.duplicate for one in handles] == [False, True]


async def test_txn_with_a_task_is_deduplicated_by_its_idempotency_key(app):
    results = [
        await app.client.txn(then=[txn.increment("n"), txn.submit(mail.task())], idempotency_key="k") for _ in range(2)
    ]
    assert results[0] == results[1]
    assert [one.id for one in (await app.client.tasks.find())[0]] == [results[0].responses[1].id]
    failed = await app.client.txn([txn.version("n").equals(0)], [txn.submit(mail.task())], [txn.get("n")])
    assert (failed.succeeded, failed.responses[0].value) == (False, b"1")
    with pytest.raises(InvalidOption, match="outermost"):
        await app.client.txn(otherwise=[txn.submit(mail.task())])


@pytest.mark.parametrize("kind", ["consume", "subscribe"])
async def test_done_raises_if_a_write_is_rejected_and_skips_a_duplicate_task(app, kind):
    client = app.client
    once = mail.using(unique_key="one")
    await client.publish("orders", "a cat")
    await app.submit(once)
    async with getattr(client, kind)("reader", topic="orders") as messages:
        message = await anext(aiter(messages))
        with pytest.raises(errors.OutOfBounds):
            await messages.done(message, [txn.increment("stock", -1, minimum=0)])
        assert await messages.done(message, [txn.increment("sold"), txn.submit(once.task()), txn.submit(mail.task())])
    assert (await client.get("sold")).value == b"1"
    assert len((await client.tasks.find("idle"))[0]) == 2


async def test_call_that_exceeds_a_transaction_limit_raises_immediately(app):
    calls = {
        "tasks": lambda number: current().submit(mail, number),
        "operations": lambda number: current().increment(f"n/{number}"),
        "bytes": lambda number: current().put(f"big/{number}", bytes(500_000)),
    }

    @app.task(retries=0)
    async def fill(kind):
        for number in range(2000):
            try:
                calls[kind](number)
            except errors.RequestTooLarge:
                return number
        return None

    async with working(app):
        assert [await (await app.submit(fill, kind)).result(30) for kind in calls] == [1000, 128, 3]


async def test_a_refused_increment_fails_the_attempt_and_writes_nothing(app):
    @app.task(retries=0)
    async def sell():
        current().put("sold", "")
        current().increment("stock", -1, minimum=0)

    async with working(app):
        with pytest.raises(TaskFailed, match="below the minimum"):
            await (await app.submit(sell)).result(30)
    assert not (await app.client.get("sold")).kvs


def test_conflicting_writes_in_one_transaction_raise_immediately():
    attempt = InlineAttempt({"n": "4"})
    attempt.increment("n")
    attempt.message("orders", "first")
    for call in (
        lambda: attempt.message("orders", "second"),
        lambda: attempt.increment("n", maximum=9),
        lambda: attempt.put("n", ignore_value=True),
    ):
        with pytest.raises(InvalidOption):
            call()
    assert (attempt.get("n"), len(attempt.operations)) == (b"5", 2)
    assert attempt.submit(mail.using(unique_key="u")) == attempt.submit(mail.using(unique_key="u"))


def test_conflict_with_a_deleted_range_or_a_nested_txn_raises_immediately():
    attempt = InlineAttempt()
    attempt.delete("gone/", prefix=True)
    attempt.put("kept/1")
    attempt.txn(then=[txn.put("nested")])
    for call in (
        lambda: attempt.put("gone/1"),
        lambda: attempt.delete("kept/", prefix=True),
        lambda: attempt.get("nested"),
    ):
        with pytest.raises(InvalidOption, match=r"gone/1|kept/1|nested"):
            call()


@pytest.mark.parametrize("kind", ["consume", "subscribe"])
async def test_done_can_submit_to_a_full_queue_and_warns_about_a_reused_task(member, app, kind):
    client = app.client
    once = mail.using(unique_key="one")
    task = mail.task()
    await client.txn(then=[txn.message("orders", "", key=key) for key in "ab"])
    await app.submit(once)
    await client.tasks.submit([Task(queue="idle", payload=bytes(5000))])
    await client.set_prefix_quota("kvstore/tasks/idle", max_bytes=5000)
    with pytest.raises(errors.QuotaExceeded):
        await app.submit(mail)
    assert (await app.submit(once)).duplicate
    async with getattr(client, kind)("reader", topic="orders") as reader:
        messages = aiter(reader)
        for warnings in ([], [task.id]):
            with capture_logs() as logs:
                assert await reader.done(await anext(messages), [txn.submit(task)])
            assert [one["task"] for one in logs if "submitted before" in one["event"]] == warnings
    for offset in (await client.get("kvstore/subscriptions/reader")).kvs:
        # This txn does not advance the offset, so it is not exempt from the quota.
        with pytest.raises(errors.QuotaExceeded):
            await client.txn(then=[txn.put(offset.key, offset.value), txn.submit(mail.task())])


async def test_ordered_subscription_submits_a_task_whose_unique_key_is_freed_during_done(app, monkeypatch):
    client = app.client
    once = mail.using(unique_key="one")
    submit = TaskCalls.submit
    await client.publish("orders", "a cat")
    owner = await app.submit(once)
    task = once.task()

    async def submit_and_free(*arguments):
        submitted = await submit(*arguments)
        await owner.cancel()
        return submitted

    monkeypatch.setattr(TaskCalls, "submit", submit_and_free)
    async with client.subscribe("reader", topic="orders") as messages:
        assert await messages.done(await anext(aiter(messages)), tasks=[task])
    assert (await client.tasks.get(task.id)).state == "waiting"


@pytest.mark.parametrize("must_commit", [True, False])
@pytest.mark.parametrize("cause", ["id", "unique_key", "condition", "read"])
async def test_block_that_did_not_commit_raises_only_on_request(app, cause, must_commit):
    is_duplicate = cause in ("id", "unique_key")
    task = mail.using(**{cause: "taken"}) if is_duplicate else mail
    async with app.transaction(must_commit=must_commit) as first:
        first.put("page", "first")
        first.submit(task)

    raises = pytest.raises(NotCommitted, match="is taken" if is_duplicate else cause)
    with raises if must_commit else nullcontext():
        async with app.transaction(must_commit=must_commit) as change:
            if cause == "condition":
                change.when(txn.version("page").equals(0))
            if cause == "read":
                await change.aget("other")
                await app.client.put("other", "changed")
            change.put("page", "second")
            change.submit(task)
    assert not change.succeeded
    assert (await app.client.get("page")).value == b"first"


async def test_blocking_transaction_raises_if_its_only_task_exists(app):
    def submit():
        with SyncApp(app) as jobs, jobs.transaction(must_commit=True) as change:
            change.submit(mail.using(id="once"))

    await asyncio.to_thread(submit)
    with pytest.raises(NotCommitted, match="once"):
        await asyncio.to_thread(submit)
