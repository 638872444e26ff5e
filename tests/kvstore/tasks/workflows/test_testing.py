"""InlineRun: workflows without a cluster, with time skipped and with crashes."""

import asyncio
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, timedelta
from itertools import count

import pytest

from kvstore.client import txn
from kvstore.client.errors import OutOfBounds
from kvstore.tasks import App, NonRetryable, TaskCancelled, TaskFailed, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows import sync
from kvstore.tasks.workflows.testing import InlineRun
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until

DAY = 86_400
once = wf.step.using(retries=0)


@dataclass
class Approval:
    on: date


def add(key):
    current().increment(key)
    return key


@pytest.fixture
def offline():
    """An app whose client is never used."""
    return App()


def order_of(app):
    @app.workflow
    async def order() -> date:
        await wf.step(add, "charged")
        try:
            approval = await wf.wait_for("approved", Approval, timeout=DAY)
            await wf.sleep(timedelta(days=30))
        except Exception, asyncio.CancelledError:
            await wf.step(add, "refunded")
            raise
        return approval.on

    return order


def test_signal_arrives_at_its_time_and_sleep_is_skipped(offline):
    run = InlineRun({"charged": "4"}, crash=True)
    run.signal("approved", Approval(date(2030, 1, 1)), after=timedelta(hours=1))
    assert run.run(order_of(offline)) == date(2030, 1, 1)
    assert (run.keys, run.elapsed) == ({"charged": b"5"}, 3600 + 30 * DAY)
    assert [entry.kind for entry in run.journal] == ["step", "wait", "signal", "sleep", "timeout"]


async def test_late_signal_fails_the_run_after_its_compensation(offline):
    run = InlineRun(crash=True)
    run.signal("approved", Approval(date(2030, 1, 1)), after=DAY + 1)
    with pytest.raises(TaskFailed, match="has not arrived in time"):
        await run.arun(order_of(offline))
    assert (run.keys, run.elapsed) == ({"charged": b"1", "refunded": b"1"}, DAY)


def test_cancellation_reaches_children(offline):
    order = order_of(offline)

    @offline.task
    def remind():
        add("reminded")

    @offline.workflow
    def parent():
        sync.child(remind.using(delay=120))
        sync.child(order).result()

    run = InlineRun(crash=True)
    run.cancel(after=60)
    with pytest.raises(TaskCancelled):
        run.run(parent)
    assert (run.keys, run.elapsed) == ({"charged": b"1", "refunded": b"1"}, 60)


def test_run_that_would_wait_for_ever_names_what_it_waits_for(offline):
    @offline.workflow
    async def stuck():
        await wf.step(add, "begun")
        await wf.wait_for("approved")

    run = InlineRun()
    run.signal("aproved")
    with pytest.raises(AssertionError, match="would wait for ever: signal approved"):
        run.run(stuck)
    assert run.keys == {"begun": b"1"}


def test_time_stops_when_the_run_has_finished(offline):
    @offline.workflow
    async def endless():
        await wf.step(add, "rounds")
        await wf.sleep(DAY)
        wf.continue_as_new()

    @offline.workflow
    async def parent():
        await wf.child(endless)
        await wf.sleep(2.5 * DAY)

    run = InlineRun(crash=True)
    run.run(parent)
    assert (run.keys, run.elapsed) == ({"rounds": b"3"}, 2.5 * DAY)


def test_real_time_of_a_step_does_not_count_towards_a_timeout(offline):
    @offline.workflow
    async def hasty():
        await wf.step(asyncio.sleep, 0.02)
        await wf.wait_for("go", timeout=0.002)

    run = InlineRun()
    run.signal("go", after=0.001)
    run.run(hasty)
    assert run.elapsed == 0.001


def test_each_step_is_crashed_before_and_after_its_commit(offline):
    calls = []

    def call(name):
        calls.append(name)

    @offline.workflow
    async def two():
        await wf.step(call, "a")
        await wf.step(call, "b")

    InlineRun(crash=True).run(two)
    assert "".join(calls) == "ab" + "aab" + "ab" + "abb" + "ab"


def test_recorded_values_and_ids_do_not_count_as_differences(offline):
    def key():
        return current().idempotency_key

    @offline.workflow
    async def inner():
        return [str(await wf.uuid("id")), await wf.step(key)]

    @offline.workflow
    async def outer():
        started = await wf.child(inner)
        before = await wf.now("before")
        await wf.step(add, f"{await wf.random('luck')} {before} {started.id} {await started.result()}")
        await wf.sleep(before + timedelta(days=2), name="due")
        return (await wf.now("after") - before).days

    assert InlineRun(crash=True).run(outer) == 2


@pytest.mark.parametrize("what", ["keys", "steps"])
def test_crashes_reveal_a_workflow_that_is_not_deterministic(offline, what):
    numbers = count()

    def charge(number):
        return add(f"charged/{number}") if what == "keys" else None

    @offline.workflow
    async def careless():
        await wf.step(charge, next(numbers))

    InlineRun().run(careless)
    with pytest.raises(AssertionError, match=rf"a crash .* the commit of the step .*charge changes the {what}"):
        InlineRun(crash=True).run(careless)


def test_crashes_reveal_state_that_a_step_keeps_in_memory(offline):
    @offline.workflow
    async def careless():
        found = []

        def look_up():
            found.append(7)

        await wf.step(look_up)
        return found

    with pytest.raises(
        AssertionError, match=r"after the commit of .*look_up changes the result from b'\[7\]' to b'\[\]'"
    ):
        InlineRun(crash=True).run(careless)


@pytest.mark.slow
def test_testing_module_needs_no_server_packages():
    check = "import sys, kvstore.tasks.workflows.testing; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", check], capture_output=True, text=True, check=True).stdout.split()
    assert not [
        name
        for name in modules
        if name.startswith(("raft", "rocks", "kvstore.store.state", "kvstore.store.state.mvcc"))
    ]


def writes(app):
    def write():
        current().when(txn.version("new").equals(0), txn.value("old/1").equals("x"))
        current().put("new", "y")
        current().delete("old/", prefix=True)

    def take():
        current().put("taken", "yes")
        current().increment("stock", -2, minimum=0)

    async def add_up(_number):
        before = int(await current().aget("sum") or 0)
        await asyncio.sleep(0)
        current().put("sum", str(before + 1))

    @app.workflow
    async def workflow():
        await once(write)
        with pytest.raises(wf.StepFailed):
            await once(write)
        with pytest.raises(OutOfBounds):
            await once(take)
        await asyncio.gather(*[once(add_up, number) for number in range(3)])

    return workflow


def children(app):
    def report():
        current().signal("run", "report", 5)

    @app.task
    def double(number: int) -> int:
        add("doubled")
        return 2 * number

    @app.task
    async def broken():
        raise NonRetryable("no")

    @app.workflow
    def reporter():
        sync.step(report)

    @app.workflow
    def workflow():
        with pytest.raises(TaskFailed):
            sync.child(broken).result()
        sync.child(reporter).result()
        return sync.child(double, sync.wait_for("report")).result()

    return workflow


def retries(app):
    def flaky():
        if current().number < 3:
            raise OSError("later")
        return add("done")

    @app.workflow
    async def workflow():
        await wf.sleep(0.01)
        with pytest.raises(TimeoutError):
            await wf.wait_for("never", timeout=0.01)
        return await wf.step.using(backoff=0.01)(flaky)

    return workflow


@pytest.mark.parametrize("define", [writes, children, retries])
async def test_inline_run_agrees_with_a_real_member(app, define):
    workflow = define(app).using(id="run")
    keys = {"old/1": "x", "old/2": "x", "stock": "1"}
    run = InlineRun(keys, crash=True)
    result = await run.arun(workflow)
    await app.client.txn(then=[txn.put(key, value) for key, value in keys.items()])
    async with working(app):
        handle = await app.submit(workflow)
        assert await handle.result(30) == result
    assert {kv.key.decode(): kv.value for kv in (await app.client.get("", prefix=True)).kvs} == run.keys
    # Whether a signal arrives before or after its wait begins is a race on a real member, so the order is ignored.
    assert sorted([(one.kind, one.key) for one in await handle.journal()]) == sorted(
        [(one.kind, one.key) for one in run.journal]
    )


async def test_inline_cancellation_agrees_with_a_real_member(app):
    order = order_of(app)
    run = InlineRun()
    run.cancel()
    with pytest.raises(TaskCancelled):
        await run.arun(order)

    async def is_waiting():
        return (await handle.info()).state == "delayed"

    async with working(app):
        handle = await app.submit(order)
        await until(is_waiting)
        await handle.cancel()
        with pytest.raises(TaskCancelled):
            await handle.result(30)
    assert [one.kind for one in await handle.journal()] == [one.kind for one in run.journal]


def test_keys_expire_while_the_run_sleeps(offline):
    def write():
        for key in ("short", "removed", "renewed", "kept"):
            current().put(key, "1", ttl=10)

    def change():
        current().put("removed", "2")
        current().expire("renewed", 100)
        current().put("kept", "2", keep_ttl=True)
        current().increment("short")

    @offline.workflow
    async def sleeps():
        await wf.step(write)
        await wf.step(change)
        await wf.sleep(20)

    (test := InlineRun(crash=True)).run(sleeps)
    assert test.keys == {"removed": b"2", "renewed": b"1"}


@pytest.mark.parametrize(
    ("what", "action"),
    [
        ("leases", lambda _: current().put("a", lease=1)),
        ("a signal", lambda _: current().signal("other", "go")),
        ("on_failure", lambda task: current().submit(task.using(on_failure=task), 0)),
    ],
)
def test_what_leaves_the_outcome_of_the_run_possible_causes_a_warning(offline, what, action):
    task = offline.task(name="invert", retries=0)(lambda number=1: 1 / number)

    def act():
        action(task)

    @offline.workflow
    async def acts():
        await wf.step(act)
        await wf.step(act)
        await wf.sleep(10)

    with pytest.warns(UserWarning, match=f"does not simulate.* {what}"):
        InlineRun().run(acts)


@pytest.mark.parametrize(
    ("what", "action"),
    [
        ("versions", lambda _: current().when(txn.version("a").less(2))),
        ("nested", lambda _: current().txn(then=[txn.put("a")])),
        ("unique_key", lambda task: current().submit(task.using(unique_key="k", delay=5))),
        ("deadline", lambda _: None),
    ],
)
def test_what_is_not_simulated_raises_past_the_workflow(offline, what, action):
    task = offline.task(name="nothing")(lambda: None)

    def act():
        action(task)

    @offline.workflow(deadline=5 if what == "deadline" else 50)
    async def acts():
        with suppress(Exception):
            await wf.step(act)
            await wf.step(act)
        await wf.sleep(10)

    with pytest.raises(NotImplementedError, match=f"does not simulate.* {what}"):
        InlineRun().run(acts)


@pytest.mark.parametrize(("retries", "outcome"), [(2, 3), (1, "failed")])
def test_a_task_is_retried(offline, retries, outcome):
    @offline.task(retries=retries)
    def flaky() -> int:
        if current().number < 3:
            raise OSError
        return current().number

    @offline.workflow
    async def parent():
        try:
            return await (await wf.child(flaky)).result()
        except TaskFailed:
            return "failed"

    assert InlineRun().run(parent) == outcome


def test_a_step_reads_ttls_and_finds_that_keys_have_no_lease(offline):
    def look():
        current().when(txn.lease("kept").equals(0))
        return [current().ttl(key) for key in ("session", "kept", "expired", "missing")]

    def write():
        current().put("session", ttl=30)
        current().put("expired", ttl=5)

    @offline.workflow
    async def looks():
        await once(write)
        await wf.sleep(10)
        return await once(look)

    assert InlineRun({"kept": "1"}).run(looks) == [pytest.approx(20, abs=0.01), None, None, None]
