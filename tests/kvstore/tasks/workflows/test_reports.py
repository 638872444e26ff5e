"""What people see of a run and do with it: its status, its log, unread signals, reruns, and the calls on a child."""

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass
from datetime import date

import pytest

from kvstore.client import txn
from kvstore.client.errors import Compensated, PreconditionFailed
from kvstore.tasks import App, InvalidOption, NonRetryable, TaskCancelled, TaskFailed, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows import sync
from kvstore.tasks.workflows.testing import InlineRun
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.support import SECONDS, count, counted, suspended
from tests.support.waiting import until


@dataclass
class Page[T]:
    items: list[T]


@dataclass
class Approve:
    by: str


@dataclass
class Reject:
    by: str


@dataclass
class Defer:
    by: str
    until: date


async def test_status_is_read_while_the_run_waits_and_outlasts_continuing_and_finishing(app):
    @app.workflow
    async def importer(round_: int):
        if not round_:
            with pytest.raises(InvalidOption, match="4096 bytes"):
                await wf.set_status("x" * 5000)
            await wf.set_status(Page([date(2030, 1, 1)]))
            await wf.wait_for("go")
        if round_ < 2:
            wf.continue_as_new(round_ + 1)

    handle = await app.submit(importer, 0)
    assert await handle.status() is None
    async with working(app):
        await suspended(handle)
        assert await handle.status() == {"items": ["2030-01-01"]}
        await handle.signal("go")
        await handle.result(SECONDS)
    assert await handle.status(Page[date]) == Page([date(2030, 1, 1)])


async def test_each_line_is_logged_once(app, caplog):
    log = wf.logger("shop")
    idle = app.task(name="idle", queue="nobody")(lambda: None)

    @app.workflow
    async def order():
        log.info("begun")
        await wf.step(count, "a")
        log.info("counted")
        started = await wf.child(idle.using(id="idle"))
        log.info("started")
        try:
            await started.result()
        except TaskCancelled:
            log.info("cancelled")
        finally:
            log.info("left")
        await wf.wait_for("go")
        log.info("finished")

    caplog.set_level(logging.INFO, "shop")
    async with working(app, queues=["default"]):
        await suspended(handle := await app.submit(order), "child")
        await app.handle("idle").cancel()
        await suspended(handle, "go")
        await handle.signal("go")
        await handle.result(SECONDS)
    lines = [record.getMessage() for record in caplog.records if record.name == "shop"]
    assert lines == ["begun", "counted", "started", "cancelled", "left", "finished"]


async def test_signal_that_arrives_after_the_last_read_of_the_journal_is_reported_as_unread(app, caplog):
    @app.around_task
    async def late_signal(_function, attempt):
        yield
        await app.handle(attempt.id).signal("item")

    @app.workflow
    async def digest():
        await wf.wait_for("item")

    await app.client.txn(then=[digest.using(id="run").task(), txn.signal("run", "item"), txn.signal("run", "typo")])
    async with working(app):
        await app.handle("run").result(SECONDS)
        await until(lambda: "unread signals" in caplog.text)
    assert (await app.handle("run").info()).unread_signals == 2


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (Page([Defer("ann", date.min)]), Page[Defer]),
        ({date.min: {1, 2}}, dict[date, set[int]]),
        ((b"\xff", Approve("ann")), tuple[bytes, Approve]),
        (Defer("ann", date.min), Approve | Defer),
    ],
)
def test_signal_takes_the_types_of_arguments(value, kind):
    async def receive():
        return await wf.wait_for("it", kind) == value

    test = InlineRun()
    test.signal("it", value)
    assert test.run(App().workflow(receive))


def test_signal_that_fits_two_classes_needs_the_union_from_its_sender():
    async def receive():
        with pytest.raises(ValueError, match="fits Approve and Reject"):
            await wf.wait_for("it", Approve | Reject)
        return [type(await wf.wait_for("it", Approve | Reject)).__name__ for _ in range(2)]

    test = InlineRun()
    test.signal("it", Reject("ann"))
    for value in (Reject("ann"), Approve("ann")):
        test.signal("it", value, kind=Approve | Reject)
    assert test.run(App().workflow(receive)) == ["Reject", "Approve"]


@pytest.mark.parametrize("cause", ["step", "function", "child", "none"])
async def test_resuming_needs_a_confirmation_only_if_the_run_has_compensated(app, cause):
    is_broken = True

    def ship():
        if is_broken:
            raise NonRetryable

    @app.workflow
    async def order(cause: str):
        await wf.step(count, "charged")
        if cause in ("none", "child"):
            started = await wf.child(order, "step") if cause == "child" else await wf.child(shipment)
            await wf.step(count, "meanwhile")
            return await started.result()
        try:
            assert not (is_broken and cause == "function")
            await wf.step(ship)
        except Exception:
            await wf.step(count, "refunded")
            raise

    shipment = app.task(ship)
    async with working(app):
        handle = await app.submit(order, cause)
        with pytest.raises(TaskFailed):
            await handle.result(SECONDS)
        assert (await handle.info()).has_compensated == (cause != "none")
        is_broken = False
        if cause != "none":
            with pytest.raises(Compensated):
                await handle.retry()
        await handle.retry(confirmed=cause != "none")
        await handle.result(SECONDS)


async def test_rerun_repeats_the_chosen_step_and_what_followed_with_new_idempotency_keys(app):
    keys = []

    def render():
        keys.append(current().idempotency_key)
        return len(keys)

    @app.task
    def mail(number: int) -> int:
        count("mailed")
        return number

    @app.workflow
    async def report():
        for _ in range(2):
            await wf.step(count, "fetched")
        return await (await wf.child(mail, await wf.step(render))).result()

    handle = await app.submit(report)
    async with working(app):
        assert await handle.result(SECONDS) == 1
        for step, text in (("count", r"several such steps; give one of the numbers \[1, 2\]"), (99, "no such step")):
            with pytest.raises(InvalidOption, match=text):
                await handle.retry(from_step=step)
    await handle.retry(from_step=render.__qualname__)
    with pytest.raises(PreconditionFailed, match="has not finished"):
        await handle.retry(from_step=2)
    async with working(app):
        assert await handle.result(SECONDS) == 2
        await handle.retry(from_step=2)
        assert await handle.result(SECONDS) == 3
    assert (len(set(keys)), await counted(app, "fetched"), await counted(app, "mailed")) == (3, 3, 3)


@pytest.mark.parametrize("is_async", [True, False])
def test_parent_signals_and_cancels_its_child_and_limits_its_wait(is_async):
    app = App()

    @app.workflow
    async def kid():
        await wf.step(count, (await wf.wait_for("hello", Approve)).by)
        await asyncio.sleep(float("inf"))

    async def coroutine():
        started = await wf.child(kid)
        await started.signal("hello", Approve("ann"))
        with pytest.raises(TimeoutError):
            await started.result(timeout=60)
        await started.cancel()
        with pytest.raises(TaskCancelled):
            await started.result()

    def ordinary():
        started = sync.child(kid)
        started.signal("hello", Approve("ann"))
        with pytest.raises(TimeoutError):
            started.result(timeout=60)
        started.cancel()
        with pytest.raises(TaskCancelled):
            started.result()

    test = InlineRun(crash=True)
    test.run(app.workflow(coroutine if is_async else ordinary))
    assert (test.keys, test.elapsed) == ({"ann": b"1"}, 60)


@pytest.mark.parametrize("force", [False, True])
async def test_a_cancelled_run_reports_its_unread_signals(app, force):
    @app.workflow
    async def reader():
        await wf.wait_for("read")
        await wf.wait_for("never")

    unstarted = await app.submit(reader)
    run = await app.submit(reader)
    for name in ("read", "unread"):
        await unstarted.signal(name)
        await run.signal(name)
    await unstarted.cancel(force=force)
    async with working(app):
        await suspended(run)
        await run.cancel(force=force)
        with pytest.raises(TaskCancelled):
            await run.result(timeout=SECONDS)
    assert [(await one.info()).unread_signals for one in (unstarted, run)] == [2, 1]


async def test_a_run_that_is_stopped_by_force_while_it_compensates_has_compensated(app):
    @app.workflow
    async def saga():
        try:
            await wf.wait_for("never")
        finally:
            await wf.step(count, "refund")
            await wf.wait_for("receipt")

    async with working(app):
        await suspended(run := await app.submit(saga))
        await run.cancel()
        await until(lambda: counted(app, "refund"))
        await suspended(run)
        await run.cancel(force=True)
    assert (await run.info()).has_compensated


@pytest.mark.parametrize("end", ["failure", "cancellation", "force"])
@pytest.mark.parametrize("how", ["started", "awaited", "finished", "failed step"])
async def test_a_child_or_a_failed_step_in_a_handler_is_compensation(app, how, end):
    refund = app.task(count)

    def fail(what):
        raise NonRetryable(what)

    async def compensate():
        if how == "failed step":  # it may have had its effect all the same
            with suppress(NonRetryable):
                await wf.step(fail, "refund")
            return
        started = await wf.child(refund, "refund")
        if how != "started":
            await started.result()

    @app.workflow
    async def saga():
        try:
            await wf.step(count, "charge")
            await wf.wait_for("go")
            await wf.step(fail, "ship")
        except Exception, asyncio.CancelledError:
            await (wf.finish(compensate()) if how == "finished" else compensate())
            if end == "force":
                await wf.wait_for("receipt")
            raise

    async with working(app):
        await suspended(run := await app.submit(saga), "go")
        await (run.signal("go") if end == "failure" else run.cancel())
        if end == "force":
            await suspended(run, "receipt")
            await run.cancel(force=True)
        with pytest.raises((TaskFailed, TaskCancelled)):
            await run.result(SECONDS)
    with pytest.raises(Compensated):
        await run.retry()


@pytest.mark.parametrize("is_refunded", [True, False])
async def test_a_child_outside_a_handler_neither_hides_nor_is_compensation(app, is_refunded):
    notify = app.task(count)

    def ship():
        raise NonRetryable("no parcel")

    @app.workflow
    async def saga():
        try:
            await wf.step(ship)
        except NonRetryable:
            if is_refunded:
                await wf.step(count, "refund")
        await wf.child(notify, "notice")
        raise ValueError("the order has failed")

    async with working(app):
        run = await app.submit(saga)
        with pytest.raises(TaskFailed, match="the order has failed"):
            await run.result(SECONDS)
    assert (await run.info()).has_compensated == is_refunded


async def test_a_step_may_use_a_client_that_the_function_has_passed_to_it(app):
    async def write(client):
        await client.put("color", "green")

    @app.workflow
    async def painter():
        await wf.step.using(key="write", retries=0)(write, app.client)

    async with working(app):
        await (await app.submit(painter)).result(SECONDS)
    assert (await app.client.get("color")).value == b"green"
