"""`App(defaults=...)`, and the options of its tables. The tests of workflows cover `wait_for_steps`."""

import asyncio
import threading
from contextlib import nullcontext, suppress
from dataclasses import asdict, dataclass

import pytest

from kvstore.client import txn
from kvstore.client.errors import KvstoreWarning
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
from kvstore.tasks.defaults import TABLES
from kvstore.tasks.workflows.testing import InlineRun
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.support import suspended
from tests.support.waiting import WAIT_SECONDS, until

# The options that each table turns on. Programs rely on these rows: add new ones, and never edit one.
PINNED = {
    None: set(),
    "0.6": {"strict_workflows", "must_commit", "wait_for_steps", "refuse_late_writes"},
    "0.7": {"strict_workflows", "must_commit", "wait_for_steps", "refuse_late_writes"}
    | {"declared_limits", "strict_json"},
}

with_and_without_table = pytest.mark.parametrize("defaults", [None, "0.6"])


@pytest.fixture(scope="module")
def address():
    with Member() as member:
        yield member.address


def turned_on(**options):
    return {option for option, value in asdict(App(**options)._behaviour).items() if value}


def reported(defaults, text):
    return pytest.raises(LateWrite, match=text) if defaults else pytest.warns(KvstoreWarning, match=text)


def test_tables_never_change():
    assert {name: turned_on(defaults=name) for name in (None, *TABLES)} == PINNED


@pytest.mark.parametrize("option", sorted(PINNED["0.7"]))
def test_option_exists_by_itself_and_wins_over_the_table(option):
    assert turned_on(**{option: True}) == {option}
    assert turned_on(defaults="0.7", **{option: False}) == PINNED["0.7"] - {option}
    with pytest.raises(InvalidOption, match=f"{option} must be True or False"):
        App(defaults="0.6", **{option: "no"})


@pytest.mark.parametrize("name", [0.6, "0.6.0", "99.0", "", True, {"queue": "mail"}])
def test_unknown_table_is_refused(name):
    with pytest.raises(InvalidOption, match=r"defaults must be the text '0\.6'"):
        App(defaults=name)


@pytest.mark.parametrize(("strict", "exception"), [(None, "CancelledError"), (False, "Cancelled")])
def test_workflow_is_strict_unless_it_opts_out(strict, exception):
    @App(defaults="0.6").workflow(strict=strict)
    async def order():
        try:
            await wf.wait_for("paid")
        except (asyncio.CancelledError, wf.Cancelled) as error:
            return type(error).__name__

    test = InlineRun()
    test.cancel()
    assert test.run(order) == exception


@pytest.mark.parametrize(
    ("defaults", "must_commit", "raises"),
    [(None, None, False), (None, True, True), ("0.6", None, True), ("0.6", False, False)],
)
async def test_transaction_that_does_not_commit_raises(address, defaults, must_commit, raises):
    options = {} if must_commit is None else {"must_commit": must_commit}

    def blocking():
        with SyncApp(app) as jobs, jobs.transaction(**options) as change:
            change.when(txn.value("absent").equals("1"))

    async with App(address, defaults=defaults) as app:
        with pytest.raises(NotCommitted) if raises else nullcontext():
            async with app.transaction(**options) as change:
                change.when(txn.value("absent").equals("1"))
        with pytest.raises(NotCommitted) if raises else nullcontext():
            await asyncio.to_thread(blocking)


@with_and_without_table
@pytest.mark.parametrize("divisor", [1, 0], ids=["committed", "raised"])
async def test_each_write_after_the_block_is_reported_and_a_read_is_not(address, defaults, divisor):
    async with App(address, defaults=defaults) as app:
        mail = app.task(name="mail", queue="nobody")(lambda: None)
        unique = mail.using(unique_key=f"{defaults} {divisor}")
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
            with reported(defaults, "its transaction is over"):
                write(*arguments)
        assert await change.aget("absent") is None
        assert (await app.client.get("late")).value is None


@with_and_without_table
@pytest.mark.parametrize("divisor", [1, 0], ids=["committed", "raised"])
def test_write_after_a_blocking_transaction_is_reported(address, defaults, divisor):
    with SyncApp(App(address, defaults=defaults)) as jobs:
        with suppress(ZeroDivisionError), jobs.transaction() as change:
            change.put("share", str(1 / divisor))
        with reported(defaults, "its transaction is over"):
            change.put("late", "1")


@with_and_without_table
@pytest.mark.parametrize("divisor", [1, 0], ids=["returned", "raised"])
async def test_write_after_a_task_a_step_or_a_run_is_reported(address, defaults, divisor):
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

    async with App(address, defaults=defaults, task_defaults={"retries": 0}) as app:
        functions = [app.task(thread), app.task(coroutine), app.workflow(run)]
        async with working(app):
            for function in functions:
                with suppress(TaskFailed):
                    await (await app.submit(function)).result(WAIT_SECONDS)
    assert len(attempts) == 5
    for attempt in attempts:
        with reported(defaults, "its task or step has ended"):
            attempt.put("late", "1")


def test_task_hook_may_write_after_the_function():
    app = App(defaults="0.6")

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

    async with App(address, defaults="0.6") as app:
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
    async with App(address, defaults="0.6") as app:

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


@pytest.mark.parametrize("defaults", ["0.6", "0.7"])
@pytest.mark.parametrize("number", ["nan", "inf", "-inf"])
def test_numbers_that_json_lacks_are_refused_where_they_are_given(defaults, number):
    @dataclass
    class Reading:
        value: float

    app = App(defaults=defaults)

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
        with pytest.raises(InvalidOption, match="Out of range float") if defaults == "0.7" else nullcontext():
            use()
    assert plain.decode_arguments(b"[[[Infinity]],{}]") == ([[float("inf")]], {})
