"""What would lose or skip something without an error works or is reported. Correct use gets no warning."""

import asyncio
import sys
from contextvars import ContextVar
from dataclasses import dataclass
from types import SimpleNamespace

import pydantic
import pytest
from structlog.testing import capture_logs

from kvstore.client import txn
from kvstore.client.logs import log_once
from kvstore.common.codec import dump_untyped
from kvstore.pb.keys_pb2 import SignalRequest
from kvstore.tasks import App, Attempt, InlineAttempt, InvalidOption, NotCommitted, Retry, TaskFailed, Worker, current
from kvstore.tasks.signature import Signature
from kvstore.tasks.workflows import step, wait_for
from kvstore.tasks.workflows.testing import InlineRun
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until


@App().task(queue="idle")
def mail(): ...


@pytest.fixture
async def app(tmp_path):
    async with RunningMember(tmp_path / "state") as member, App(member.url, name="shop") as app:
        yield app


@pytest.fixture
def warned():
    with capture_logs() as lines:
        yield lambda text: sum(text in line["event"] for line in lines if line["log_level"] == "warning")


async def test_the_stored_id_of_a_follow_up_leads_to_the_task_that_has_its_unique_key(app):
    def edit():
        return current().submit(mail.using(unique_key="k"))

    @app.workflow
    async def edit_in_step():
        return await step(edit)

    first = await app.submit(mail.using(unique_key="k"))
    functions = (app.task(edit), edit_in_step)
    async with working(app):
        for function in functions:
            stored = await (await app.submit(function)).result(30)
            assert (await app.handle(stored).info()).id == first.id


@pytest.mark.parametrize(("option", "has_signal"), [("unique_key", False), ("id", False), ("id", True)])
async def test_transaction_that_a_duplicate_has_prevented(app, option, has_signal):
    run = app.workflow(name="run")(lambda: None).using(**{option: "k"})
    await app.submit(run)
    async with app.transaction(must_commit=False) as change:
        id_ = change.submit(run)
        change.signal(id_, "go") if has_signal else change.put("key")
    assert change.duplicates
    assert not change.succeeded


async def test_setting_a_schedule_refuses_an_id_and_warns_of_a_declared_schedule(app):
    with pytest.raises(InvalidOption, match="cannot have an id"):
        await app.schedule("s", mail.using(id="mine").task(), every=60)
    app.declare_schedule("declared", mail.task(), every=60)
    await app.sync_schedules()
    await app.client.tasks.pause_schedule("declared")
    with pytest.warns(UserWarning, match="until the app shop synchronizes"):
        await app.schedule("declared", mail.task(), every=30, paused=True)


@pytest.mark.parametrize("is_wrong", [False, True])
async def test_worker_reports_dead_letters_that_it_leaves(app, warned, is_wrong):
    await app.submit(app.task(name="divide", retries=0)(lambda: 1 / (not is_wrong)))
    await Worker(app, until_empty=True).run()
    assert warned("dead letters") == is_wrong


async def test_worker_refuses_an_asynchronous_hook_around_a_plain_function(app):
    async def hook(*_): ...

    app.around_task(hook)
    app.task(name="plain")(lambda: None)
    with pytest.raises(InvalidOption, match="plain"):
        await Worker(app, until_empty=True).run()


@dataclass
class Item:
    parts: list[Item]


def test_fields_of_a_result_that_a_dataclass_lacks_are_logged(warned):
    def pack() -> Item: ...

    Signature("pack", pack).decode_result(b'{"parts": [{"parts": []}]}')
    assert not warned("fields")
    for _ in range(2):
        Signature("pack", pack).decode_result(b'{"parts": [{"parts": [], "size": 1}]}')
    assert warned("fields") == 1


async def test_stored_signal_whose_keys_arrive_as_text_causes_a_warning(app):
    @app.workflow
    async def receive():
        return [[*await wait_for("typed", dict[int, int])], [*await wait_for("text")], [*await wait_for("untyped")]]

    handle = await app.submit(receive)
    for name, key in (("typed", 1), ("text", "1"), ("untyped", 1)):
        await app.client.txn(then=[SignalRequest(id=handle.id, name=name, data=dump_untyped({key: 2}))])
    with pytest.warns(UserWarning, match="in the signal untyped arrive as text"):
        async with working(app):
            assert await handle.result(30) == [[1], ["1"], ["1"]]


async def test_ordinary_events_of_a_worker_are_no_warnings(app):
    @app.task
    async def cancelled_after_a_retry():
        if current().number == 1:
            raise Retry(after=0)
        await app.handle(current().id).cancel()
        await asyncio.Event().wait()

    await app.client.tasks.set_schedule("old", mail.task(), every=3600, owner=app.name)
    await app.submit(cancelled_after_a_retry)
    with capture_logs() as lines:
        async with working(app):
            await until(lambda: any(line["event"].startswith("task stopped") for line in lines))
    levels = {line["event"].partition(";")[0]: line["log_level"] for line in lines}
    for event in ("schedules synchronized", "task asked for a retry", "task stopped"):
        assert levels[event] == "info"


async def test_long_errors_and_progress_texts_are_marked_where_they_are_cut(app):
    long = "a" + "x" * 5000 + "z"
    shown = []
    Attempt("id", 1, shown.append).progress(long)

    @app.task(retries=0)
    async def fails():
        await app.client.tasks.fail(current().id, current().token, long)

    async def has_failed():
        return (await handle.info()).error

    handle = await app.submit(fails)
    async with working(app):
        await until(has_failed)
    for text, length in ((shown[0], 128), (await has_failed(), 4000)):
        assert (text[0], " [...] " in text, text[-1], len(text)) == ("a", True, "z", length)


@pytest.mark.parametrize("is_odd", [False, True])
def test_failed_run_reports_a_changed_exception(warned, is_odd):
    app = App()

    def parse():
        return pydantic.TypeAdapter(int).validate_python("x") if is_odd else int("x")

    @app.workflow
    async def order():
        await step(parse)

    log_once.cache_clear()
    with pytest.raises(TaskFailed):
        InlineRun().run(order)
    assert warned("another class") == is_odd


async def test_group_keeps_a_dismissed_task(app):
    member = mail.task()
    group = await app.submit_group([member], app.task(name="final")(lambda: None))
    await app.handle(member.id).cancel()
    await app.handle(member.id).dismiss()
    assert (await app.client.tasks.get(member.id)).state == "cancelled"
    await group.cancel()
    await group.dismiss()
    await app.handle(member.id).dismiss()


@pytest.mark.filterwarnings("error::UserWarning")
def test_task_defaults_apply_to_the_functions_that_are_registered_later():
    app = App(task_defaults={"queue": "shop"})
    first = app.task(name="first")(lambda: None)
    app.task_defaults["queue"] = "mail"
    second = app.task(name="second")(lambda: None)
    app.task_defaults = {}
    third = app.task(name="third")(lambda: None)
    assert [first.queue, second.queue, third.queue] == ["shop", "mail", "default"]


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize("condition", [txn.value("stock").equals("3"), txn.version("stock").greater(0)])
def test_inline_attempt_with_a_false_condition_raises_and_keeps_nothing(condition):
    @App().task
    def sell():
        current().when(condition)
        current().delete("stock")
        current().increment("sold")
        current().submit(mail)

    with pytest.raises(NotCommitted, match="is false"):
        InlineAttempt().run(sell)
    attempt = InlineAttempt({"stock": "3"})
    attempt.run(sell)
    with pytest.raises(NotCommitted, match="is false"):
        attempt.run(sell)
    assert (attempt.get("sold"), len(attempt.tasks), len(attempt.compares)) == (b"1", 1, 1)


def test_inline_attempt_knows_the_revision_only_of_a_missing_key():
    sell = App().task(name="sell")(lambda: current().when(txn.mod_revision("stock").equals(7)))
    with pytest.raises(NotCommitted):
        InlineAttempt().run(sell)
    with pytest.warns(UserWarning, match="cannot evaluate"):
        InlineAttempt({"stock": "3"}).run(sell)


async def test_each_attempt_has_its_own_sentry_scope(app, monkeypatch):
    scope = ContextVar("scope")
    users = []
    scope.set([])
    monkeypatch.setitem(sys.modules, "sentry_sdk", SimpleNamespace(isolation_scope=lambda: scope.set([])))
    app.on_outcome(lambda _: users.append(scope.get()))

    async def on_loop():
        scope.get().append("ann")

    await app.submit(app.task(name="async")(on_loop))
    await app.submit(app.task(name="sync")(lambda: scope.get().append("bob")))
    await Worker(app, until_empty=True).run()
    assert sorted(users) == [["ann"], ["bob"]]
