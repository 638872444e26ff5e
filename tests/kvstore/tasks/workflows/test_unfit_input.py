"""Arguments and signals that fit the code of only one of two workers, or of neither."""

import asyncio
import threading
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from datetime import date
from enum import Enum

import pytest

from kvstore.tasks import App, NonRetryable, TaskFailed, current
from kvstore.tasks import workflows as wf
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.support import SECONDS, suspended
from tests.support.waiting import until, wait_for

pytestmark = pytest.mark.slow


@pytest.fixture
def apps(member):
    return [App(member.address, task_defaults={"retries": 0}) for _ in range(2)]


async def both_registered(app):
    async def has_two_workers():
        return [queue.workers for queue in await app.client.tasks.queues()] == [2]

    await until(has_two_workers)


@asynccontextmanager
async def both_working(old, new):
    async with old, new, working(old), working(new):
        await both_registered(old)
        yield


@pytest.mark.parametrize("kind", ["task", "workflow"])
async def test_arguments_find_the_worker_that_they_fit(apps, kind):
    old, new = apps
    calls = []

    @getattr(old, kind)(name="deliver")
    async def old_deliver(day: date | None):
        calls.append(day)
        return len(day)

    @getattr(new, kind)(name="deliver")
    async def deliver(day: str | None, express: bool = False):
        calls.append(day)
        return express or len(day)

    stub = getattr(App(task_defaults={"retries": 0}), kind)(name="deliver")(lambda *_: None)

    async def result(*args):
        return await (await new.submit(stub, *args)).result(SECONDS)

    async with both_working(old, new):
        with pytest.raises(TaskFailed, match="has no len"):
            await result(None)
        assert calls == [None]  # a TypeError of the function itself is not offered to the other worker
        for _ in range(2):
            assert [await result(None, True), await result("soon")] == [True, 4]
        with pytest.raises(TaskFailed, match=r"TypeError.*3 were given"):
            await result(None, True, 3)


async def test_signal_is_an_error_only_if_no_worker_can_decode_it(apps):
    old, new = apps
    refusals = []

    def register(app, kind):
        app.on_outcome(lambda outcome: outcome.kind == "released" and refusals.append(outcome.error))

        @app.workflow(name="collect")
        async def collect():
            sizes = ""
            for number in range(6):
                with suppress(ValueError):
                    sizes += (await wf.wait_for(f"size{number}", kind)).value
            return sizes

        return collect

    register(old, Enum("Size", {"SMALL": "s"}))
    collect = register(new, Enum("Size", {"SMALL": "s", "LARGE": "l"}))
    async with both_working(old, new):
        run = await new.submit(collect)
        for number, value in enumerate("?sslss"):
            await suspended(run, f"size{number}")
            await run.signal(f"size{number}", value)
        assert await run.result(SECONDS) == "sslss"  # the old code would make the same calls, but lose a signal
    assert len([error for error in refusals if "size0" in error]) == 1


@pytest.mark.parametrize("first", [0, 1])
async def test_signal_behind_one_that_fits_nobody_finds_its_worker(apps, first):
    def register(app, kind):
        @app.workflow(name="choose")
        async def choose():
            await wf.wait_for("start")
            for _ in range(3):
                with suppress(ValueError):
                    return (await wf.wait_for("size", kind)).value
            return "lost"

        return choose

    register(apps[first], Enum("Size", {"SMALL": "s"}))
    choose = register(apps[1 - first], Enum("Size", {"SMALL": "s", "LARGE": "l"}))
    async with both_working(*apps):
        run = await apps[0].submit(choose)
        for name, value in [("size", "?"), ("size", "!"), ("size", "l"), ("start", None)]:
            await suspended(run, "start")
            await run.signal(name, value)
        assert await run.result(SECONDS) == "l"


async def test_unfit_signal_neither_interrupts_nor_awaits_a_running_step(apps):
    charges = []
    has_complained = asyncio.Event()

    async def charge():
        charges.append(current().id)
        await has_complained.wait()

    async def complain():
        has_complained.set()

    async def order():
        charging = asyncio.create_task(wf.step(charge))
        try:
            await wf.wait_for("day", date)
        except ValueError:
            await wf.step(complain)
        await charging

    workflows = [app.workflow(order) for app in apps]
    async with both_working(*apps):
        run = await apps[0].submit(workflows[0])
        await until(lambda: charges)
        await run.signal("day", "soon")
        await run.result(SECONDS)
    assert len(charges) == 1


async def test_hook_that_replaces_the_exception_does_not_hide_unfit_arguments(apps):
    old, new = apps
    old.task(name="deliver")(lambda day: None)
    deliver = new.task(name="deliver")(lambda day, express: express)

    @old.around_task
    @contextmanager
    def never_retry(*_):
        try:
            yield
        except Exception as error:
            raise NonRetryable from error

    async with both_working(old, new):
        for _ in range(2):
            assert await (await new.submit(deliver, 1, True)).result(SECONDS)


async def test_refused_run_waits_for_its_interrupted_step(member):
    old, new = [App(member.address) for _ in range(2)]
    events = []
    refunded = threading.Event()

    def charge():
        events.append("charging")
        wait_for(lambda: current().is_cancelled)
        refunded.wait(0.3)  # gives the refund the chance to overtake
        events.append("charged")

    def refund():
        events.append("refunded")
        refunded.set()

    def register(app, kind):
        @app.task(name="estimate", queue="estimates")
        async def estimate() -> kind:
            return "never"

        @app.workflow(name="order")
        async def order():
            charging = asyncio.create_task(wf.step(charge))
            await (await wf.child(estimate)).result()
            charging.cancel()
            with suppress(asyncio.CancelledError):
                await charging
            await wf.step(refund)

        return order

    order = register(old, date)
    register(new, str)
    async with old, new, working(old, queues=["default"]):
        run = await old.submit(order)
        await until(lambda: events)
        async with working(new, queues=["default", "estimates"]):
            await run.result(SECONDS)
        assert [entry.state for entry in await run.journal() if entry.name.endswith("charge")] == ["waiting"]
    assert events == ["charging", "charged", "refunded"]


@dataclass
class Payment:
    amount: int


@dataclass
class ForeignPayment(Payment):
    currency: str


YEN = {"amount": 100, "currency": "JPY"}


@pytest.mark.parametrize(
    ("kind", "value"), [(bool, "false"), (int | None, "21"), (Payment, YEN), (Payment, {"amount": "1"})], ids=str
)
async def test_signal_that_would_arrive_changed_stops_the_run_without_compensation(app, kind, value):
    calls = []

    def call(name):
        calls.append(name)

    @app.workflow
    async def order():
        try:
            received = await wf.wait_for("it", kind)
            await wf.step(call, "ship")
        except Exception:
            await wf.step(call, "refund")
            raise
        return received

    async with working(app):
        await suspended(handle := await app.submit(order))
        await handle.signal("it", value)
        for next_kind in (kind, object):  # resuming alone does not make the signal fit
            with pytest.raises(TaskFailed, match="unfit"):
                await handle.result(SECONDS)
            assert (await handle.info()).is_astray
            assert not calls
            kind = next_kind
            await handle.retry()
        assert await handle.result(SECONDS) == value
    assert calls == ["ship"]


async def test_signal_with_a_new_field_goes_to_the_worker_that_knows_it(apps):
    def release(app, kind):
        async def pay():
            return repr(await wf.wait_for("it", kind))

        return app.workflow(name="pay")(pay)

    old, new = apps
    pay = release(old, Payment)
    release(new, ForeignPayment)
    async with both_working(old, new):
        for _ in range(4):
            await suspended(handle := await old.submit(pay))
            await handle.signal("it", YEN)
            assert await handle.result(SECONDS) == repr(ForeignPayment(**YEN))


@pytest.mark.parametrize(("later_kind", "value", "received"), [(int, "21", "21"), (Payment, YEN, Payment(100))])
async def test_run_that_has_accepted_a_changed_signal_goes_on(app, later_kind, value, received):
    kind = object  # the journal is that of a release which has accepted the value

    @app.workflow
    async def order():
        amount = await wf.wait_for("amount", kind)
        await wf.wait_for("go")
        return repr(amount)

    handle = await app.submit(order)
    await handle.signal("amount", value)
    async with working(app):
        await suspended(handle, "go")
        kind = later_kind
        await handle.signal("go")
        assert await handle.result(SECONDS) == repr(received)
