"""An app refuses what would otherwise be lost in silence: a failed commit, a late write, and NaN."""

import asyncio
import threading
from contextlib import nullcontext, suppress
from dataclasses import dataclass

import pytest

from kvstore.client import txn
from kvstore.embedded import Member
from kvstore.tasks import (
    App,
    InlineAttempt,
    InvalidOption,
    LateWrite,
    NotCommitted,
    SyncApp,
    TaskCancelled,
    TaskFailed,
    current,
)
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows.testing import InlineRun
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.support import suspended
from tests.support.waiting import WAIT_SECONDS, until


@pytest.fixture(scope="module")
def address():
    with Member() as member:
        yield member.address


def test_defaults_of_release_0_7_are_accepted_and_change_nothing():
    plain, named = (app.task(name="idle", retries=1)(lambda: None) for app in (App(), App(defaults="0.7")))
    assert plain.using(id="same").task() == named.using(id="same").task()


@pytest.mark.parametrize("name", ["0.6", 0.7, "0.8", "", True, {"queue": "mail"}])
def test_other_defaults_are_refused(name):
    with pytest.raises(InvalidOption, match="remove defaults="):
        App(defaults=name)


@pytest.mark.parametrize("option", ["strict_workflows", "must_commit"])
def test_option_of_an_earlier_release_is_refused_and_not_ignored(option):
    with pytest.raises(InvalidOption, match=f"App has no option {option}"):
        App(**{option: False})


def test_workflow_cannot_opt_out():
    with pytest.raises(InvalidOption, match="strict"):
        App().workflow(strict=False)(lambda: None)


@pytest.mark.parametrize(("must_commit", "raises"), [(None, True), (True, True), (False, False)])
async def test_transaction_that_does_not_commit_raises(address, must_commit, raises):
    options = {} if must_commit is None else {"must_commit": must_commit}

    def blocking():
        with SyncApp(app) as jobs, jobs.transaction(**options) as change:
            change.when(txn.value("absent").equals("1"))

    async with App(address) as app:
        with pytest.raises(NotCommitted) if raises else nullcontext():
            async with app.transaction(**options) as change:
                change.when(txn.value("absent").equals("1"))
        with pytest.raises(NotCommitted) if raises else nullcontext():
            await asyncio.to_thread(blocking)


@pytest.mark.parametrize("divisor", [1, 0], ids=["committed", "raised"])
async def test_each_write_after_the_block_is_refused_and_a_read_is_not(address, divisor):
    async with App(address) as app:
        mail = app.task(name="mail", queue="nobody")(lambda: None)
        unique = mail.using(unique_key=str(divisor))
        with suppress(ZeroDivisionError):
            async with app.transaction() as change:
                change.submit(unique)
                change.put("order", "new")
                change.put("share", str(1 / divisor))
        writes = [
            (change.put, "late", "1"),
            (change.put, "order", "merged"),
            (change.delete, "a"),
            (change.delete, "x", "z"),
            (change.increment, "count"),
            (change.expire, "order", 5),
            (change.message, "topic", "1"),
            (change.signal, "run", "paid"),
            (change.txn, [], [txn.put("nested", "1")]),
            (change.when, txn.value("order").equals("new")),
            (change.submit, mail),
            (change.submit, unique),
        ]
        for write, *arguments in writes:
            with pytest.raises(LateWrite, match="its transaction is over"):
                write(*arguments)
        assert await change.aget("absent") is None
        assert (await app.client.get("late")).value is None


@pytest.mark.parametrize("divisor", [1, 0], ids=["committed", "raised"])
def test_write_after_a_blocking_transaction_is_refused(address, divisor):
    with SyncApp(App(address)) as jobs:
        with suppress(ZeroDivisionError), jobs.transaction() as change:
            change.put("share", str(1 / divisor))
        with pytest.raises(LateWrite, match="its transaction is over"):
            change.put("late", "1")


@pytest.mark.parametrize("divisor", [1, 0], ids=["returned", "raised"])
async def test_write_after_a_task_a_step_or_a_run_is_refused(address, divisor):
    attempts = []

    def thread():
        attempts.append(current())
        return 1 / divisor

    async def coroutine():
        return thread()

    async def run():
        for function in (thread, coroutine):
            with suppress(ZeroDivisionError):
                await wf.step.using(retries=0)(function)
        return thread()

    async with App(address, task_defaults={"retries": 0}) as app:
        functions = [app.task(thread), app.task(coroutine), app.workflow(run)]
        async with working(app):
            for function in functions:
                with suppress(TaskFailed):
                    await (await app.submit(function)).result(WAIT_SECONDS)
    assert len(attempts) == 5
    for attempt in attempts:
        with pytest.raises(LateWrite, match="its task or step has ended"):
            attempt.put("late", "1")


def test_task_hook_may_write_after_the_function():
    app = App()

    @app.around_task
    def audit(_function, attempt):
        yield
        attempt.put("audit", "done")

    test = InlineRun()
    test.run(app.task(name="idle")(lambda: None))
    assert test.keys == {"audit": b"done"}


@pytest.mark.parametrize("is_step", [False, True])
async def test_abandoned_thread_is_not_broken_off_at_a_write(address, is_step):
    attempts = []
    may_write = threading.Event()
    has_written = threading.Event()

    def slow():
        attempts.append(current())
        may_write.wait(WAIT_SECONDS)
        current().put("abandoned", "1")
        has_written.set()

    async def run():
        await wf.step.using(grace=0)(slow)

    async with App(address) as app:
        function = app.workflow(run) if is_step else app.task(slow)
        async with working(app):
            handle = await app.submit(function)
            await until(lambda: attempts)
            await handle.cancel()
            with pytest.raises(TaskCancelled):
                await handle.result(WAIT_SECONDS)
            may_write.set()
            await until(lambda: attempts[0]._is_over)
        assert has_written.is_set()
        assert (await app.client.get("abandoned")).value is None


@pytest.mark.parametrize("is_dropped", [False, True])
async def test_suspended_run_in_memory_may_still_write(address, is_dropped, monkeypatch):
    monkeypatch.setattr("kvstore.tasks.workflows.cache.ENTRIES_MIN", 0)
    written = []
    async with App(address) as app:

        @app.workflow
        async def order():
            try:
                await wf.wait_for("paid")
            finally:
                current().put("closed", current().id)
                written.append(current().id)

        async with working(app):
            handle = await app.submit(order)
            await suspended(handle)
            assert written == []
            if not is_dropped:
                await handle.signal("paid")
                await handle.result(WAIT_SECONDS)
                assert (await app.client.get("closed")).value == handle.id.encode()
        assert written == [handle.id]


@pytest.mark.parametrize("number", ["nan", "inf", "-inf"])
def test_numbers_that_json_lacks_are_refused_where_they_are_given(number):
    @dataclass
    class Reading:
        value: float

    app = App()

    @app.task
    def plain(_values: list[float]) -> float:
        return float(number)

    @app.task
    def typed(_reading: Reading) -> Reading:
        return Reading(float(number))

    uses = [
        lambda: plain.task([float(number)]),
        lambda: typed.task(_reading=Reading(float(number))),
        lambda: InlineAttempt().run(plain, []),
        lambda: InlineAttempt().run(typed, Reading(0)),
    ]
    for use in uses:
        with pytest.raises(InvalidOption, match="Out of range float"):
            use()
    assert plain.decode_arguments(b"[[[Infinity]],{}]") == ([[float("inf")]], {})
