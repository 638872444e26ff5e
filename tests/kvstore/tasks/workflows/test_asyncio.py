"""What asyncio's constructs, cancellation and I/O outside of steps do in a workflow. See also tests/sim/properties."""

import asyncio
import logging
import threading
from asyncio import as_completed
from contextlib import suppress

import anyio
import pytest

from kvstore.client import txn
from kvstore.tasks import App, NonRetryable, TaskCancelled, TaskFailed, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows import sync
from kvstore.tasks.workflows.testing import InlineRun
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.support import SECONDS, count, counted, kinds, suspended
from tests.support.waiting import until


def inline(function, *, cancel_after=None, error=None, match=None):
    """Run a function with crashes. Return its result and the run."""
    test = InlineRun(crash=True)
    if cancel_after is not None:
        test.cancel(after=cancel_after)
    if error is None:
        return test.run(App().workflow(function)), test
    with pytest.raises(error, match=match):
        test.run(App().workflow(function))
    return None, test


def test_timers_are_durable_and_the_time_of_the_loop_follows_the_journal():
    async def poll():
        loop = asyncio.get_running_loop()
        rounds = 0
        deadline = loop.time() + 3 * 86_400
        while loop.time() < deadline:
            await asyncio.sleep(86_400)
            rounds += 1
        with anyio.move_on_after(60) as scope:
            await wf.wait_for("never")
        return [rounds, scope.cancelled_caught]

    result, test = inline(poll)
    assert (result, test.elapsed) == ([3, True], 3 * 86_400 + 60)


def test_sleep_whose_duration_differs_in_each_replay_goes_astray():
    durations = iter(range(100, 10**6))

    async def jitter():
        await asyncio.sleep(next(durations))

    inline(jitter, error=TaskFailed, match="went astray")


def test_as_completed_starts_its_coroutines_in_their_order_in_a_workflow_only():
    async def fan():
        started = []

        async def one(number):
            started.append(number)

        await asyncio.gather(*as_completed(map(one, range(50))))
        return started

    assert inline(fan)[0] == list(range(50))
    assert type(vars(asyncio.tasks)["set"]([1])) is set


async def test_loop_of_the_worker_keeps_its_task_factory(app):
    @app.workflow
    async def fan():
        await asyncio.gather(wf.step(count, "a"), wf.step(count, "b"))

    async with working(app):
        await (await app.submit(fan)).result(SECONDS)
    assert asyncio.get_running_loop().get_task_factory() is None


async def test_signal_that_comes_after_an_asyncio_timeout_is_late_even_if_no_worker_was_there(app):
    @app.workflow
    async def order():
        try:
            async with asyncio.timeout(0.5):
                return await wf.wait_for("paid")
        except TimeoutError:
            return ["late", await wf.wait_for("paid", timeout=0)]

    async def is_due():
        return "wait" in await kinds(handle) and (await handle.info()).state == "waiting"

    await app.client.tasks.set_queue("default", rate=0.001)  # lets only the first attempt start
    handle = await app.submit(order)
    async with working(app):
        await until(is_due)
        await handle.signal("paid", 1)
        await app.client.tasks.set_queue("default", rate=0)
        assert await handle.result(SECONDS) == ["late", 1]


async def test_resumed_run_begins_its_asyncio_timeout_again(app):
    seconds = 0.01

    @app.workflow
    async def order():
        return await asyncio.wait_for(wf.wait_for("paid"), seconds)

    async with working(app):
        handle = await app.submit(order)
        with pytest.raises(TaskFailed, match="TimeoutError"):
            await handle.result(SECONDS)
        seconds = 3600
        await handle.retry()
        await suspended(handle, "timeout")
        await handle.signal("paid", 7)
        assert await handle.result(SECONDS) == 7


@pytest.mark.parametrize("is_awaited", [True, False])
async def test_compensation_begins_after_an_interrupted_thread_has_ended_and_its_writes_are_dropped(app, is_awaited):
    events = []
    begun = threading.Event()

    def book():
        current().put("booked", "1")
        begun.set()
        while not current().is_cancelled:
            threading.Event().wait(0.005)
        threading.Event().wait(0.05)
        events.append("booked")

    def refuse():
        begun.wait(SECONDS)
        raise NonRetryable

    @app.workflow
    async def trip():
        booking = asyncio.create_task(wf.step(book))
        try:
            await wf.step(refuse)
        except NonRetryable:
            booking.cancel()
            if is_awaited:
                await asyncio.wait([booking])
            await wf.step.using(name="undo")(events.append, "undone")

    async with working(app):
        await (await app.submit(trip)).result(SECONDS)
    assert (events, await counted(app, "booked")) == (["booked", "undone"], 0)


def test_each_task_of_a_cancelled_group_compensates_before_its_parent():
    undone = []

    def undo(name):
        undone.append(name)
        count(name)

    async def leg(name, wait, seconds):
        try:
            await wait()
        except asyncio.CancelledError:
            await asyncio.sleep(seconds)
            await wf.step(undo, name)
            raise

    async def trip():
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(leg("signal", lambda: wf.wait_for("never"), 1))
                group.create_task(leg("slow", lambda: wf.sleep(999), 50))
                group.create_task(leg("event", asyncio.Event().wait, 2))
        except* asyncio.CancelledError:
            pass
        await wf.step(undo, "trip")
        return "stopped"

    result, test = inline(trip, cancel_after=5)
    assert (result, undone[:4], set(test.keys.values())) == ("stopped", ["signal", "event", "slow", "trip"], {b"1"})


@pytest.mark.parametrize("style", ["catches", "collects", "ordinary"])
def test_loop_that_ignores_its_errors_does_not_go_on_after_a_cancellation(style):
    async def letter(number):
        await wf.step(count, f"printed/{number}")
        await wf.sleep(10)
        await wf.step(count, f"sent/{number}")

    async def catches():
        for number in range(9):
            with suppress(Exception):
                await letter(number)

    async def collects():
        for number in range(9):
            await asyncio.gather(letter(number), return_exceptions=True)

    def ordinary():
        for number in range(9):
            with suppress(Exception):
                sync.step(count, f"printed/{number}")
                sync.sleep(10)
                sync.step(count, f"sent/{number}")

    _, test = inline(locals()[style], cancel_after=15, error=TaskCancelled)
    assert sorted(test.keys) == ["printed/0", "printed/1", "sent/0"]


async def test_cancellation_reaches_a_function_that_polls_or_awaits_a_bare_future(app):
    begun = set()

    @app.workflow
    async def idle(polls: bool):
        begun.add(polls)
        while polls:
            await asyncio.sleep(0)
        await asyncio.Future()

    async with working(app):
        handles = [await app.submit(idle, polls) for polls in (True, False)]
        await until(lambda: len(begun) == 2)
        for handle in handles:
            await handle.cancel()
        for handle in handles:
            with pytest.raises(TaskCancelled):
                await handle.result(SECONDS)


def test_deadlock_and_sockets_fail_the_run_with_their_line_and_without_compensation():
    async def connect():
        await asyncio.open_connection("127.0.0.1", 1)

    for wait, text in ((asyncio.Event().wait, "is blocked at"), (connect, "event loop's create_connection at")):

        async def stuck(wait=wait):
            try:
                await wait()
            except Exception:
                await wf.step(count, "compensated")

        assert inline(stuck, error=TaskFailed, match=rf"{text} .*test_asyncio.py:\d+")[1].keys == {}


async def test_client_reads_outside_a_step_with_a_warning(app, caplog):
    @app.workflow
    async def careless():
        stored = (await app.client.get("a")).value.decode()
        return [stored, (await current().aget("a")).decode()]

    await app.client.put("a", "1")
    async with working(app):
        assert await (await app.submit(careless)).result(SECONDS) == ["1", "1"]
    warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert len([text for text in warnings if "outside a step" in text and "test_asyncio.py" in text]) == 2


async def test_client_reads_with_a_transaction_outside_a_step(app):
    @app.workflow
    async def careless():
        await app.client.history_retention()
        return (await app.client.txn(then=[txn.get("a")])).succeeded

    async with working(app):
        assert await (await app.submit(careless)).result(SECONDS)


@pytest.mark.parametrize("call", ["put", "increment", "txn", "submit", "set_schedule", "cancel_all"])
async def test_client_write_outside_a_step_fails_the_run(app, call):
    task = app.task(name="count")(count)
    calls = {
        "put": lambda: app.client.put("n", "1"),
        "increment": lambda: app.client.increment("n"),
        "txn": lambda: app.client.txn(then=[txn.put("n", "1")], idempotency_key="once"),
        "submit": lambda: app.submit(task, "n"),
        "set_schedule": lambda: app.schedule("often", task.task("n"), every=1),
        "cancel_all": lambda: app.client.tasks.cancel_all(queue="other"),
    }
    await app.submit(task.using(queue="other"), "n")

    @app.workflow
    async def careless():
        await calls[call]()
        await wf.sleep(0.01)

    async with working(app):
        with pytest.raises(TaskFailed, match=rf"client's \w*{call}\w* at .*test_asyncio.py:\d+"):
            await (await app.submit(careless)).result(SECONDS)
    assert not (await app.client.get("n")).kvs


async def test_run_that_has_passed_a_client_write_goes_on(app):
    is_careless = False

    @app.workflow
    async def order():
        if is_careless:  # the journal is that of a release which has allowed this write
            await app.client.put("a", "1")
        await wf.wait_for("go")

    async with working(app):
        await suspended(handle := await app.submit(order), "go")
        is_careless = True
        await handle.signal("go")
        await handle.result(SECONDS)
    assert (await app.client.get("a")).value == b"1"
