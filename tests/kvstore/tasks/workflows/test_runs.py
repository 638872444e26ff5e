"""Workflows on a real member and a real worker."""

import asyncio
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

from kvstore.client import txn
from kvstore.client.errors import NotFound, PreconditionFailed
from kvstore.tasks import NonRetryable, TaskCancelled, TaskFailed, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows import sync
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.support import SECONDS, count, counted, kinds, once, suspended
from tests.support.waiting import until


class Declined(Exception):
    def __init__(self, *, code):
        super().__init__(f"declined with {code}")
        self.code = code


@dataclass
class Approval:
    by: str
    at: datetime


async def test_steps_commit_once_although_the_function_is_replayed(app):
    replays = []

    @app.workflow
    async def order(number: int) -> list[str]:
        replays.append(await wf.uuid("payment"))
        first = await wf.step(count, f"charged/{number}")
        await wf.sleep(0.05)
        approval = await wf.wait_for("approved", Approval)
        return [first, approval.by, approval.at.isoformat(), await wf.step(count, key=f"shipped/{number}")]

    async with working(app):
        handle = await app.submit(order.using(id="order-7"), 7)
        await suspended(handle, "signal approved")
        assert (await handle.info()).time_ms == 0
        assert (await app.submit(order.using(id="order-7"), 7)).duplicate
        await handle.signal("approved", Approval("ann", datetime(2030, 1, 1, tzinfo=UTC)))
        assert await handle.result(SECONDS) == ["charged/7", "ann", "2030-01-01T00:00:00+00:00", "shipped/7"]
    assert len(replays) > 1
    assert len(set(replays)) == 1
    assert [await counted(app, "charged/7"), await counted(app, "shipped/7")] == [1, 1]
    assert await kinds(handle) == ["value", "step", "sleep", "timeout", "wait", "signal", "step"]
    with pytest.raises(PreconditionFailed, match="has finished"):
        await handle.signal("approved")
    with pytest.raises(NotFound):
        await app.handle("missing").signal("approved")


async def test_ordinary_function_runs_branches_and_children(app):
    @app.task
    def double(number: int) -> int:
        return 2 * number

    @app.workflow
    def trip() -> list:
        def book(what):
            sync.sleep(0.02)
            return sync.step(count, what)

        with pytest.raises(TypeError, match=r"workflows\.sync"):
            wf.sleep(1)
        booked = sync.gather(lambda: book("hotel"), lambda: book("flight"))
        with pytest.raises(TimeoutError):
            sync.wait_for("never", timeout=0.02)
        return [*booked, sync.child(double, 21).result()]

    async with working(app, concurrency=1):
        assert await (await app.submit(trip)).result(SECONDS) == ["hotel", "flight", 42]
    assert [await counted(app, "hotel"), await counted(app, "flight")] == [1, 1]


async def test_step_is_retried_and_its_exception_is_replayed(app):
    tries = []
    keys = set()

    async def charge():
        tries.append(current().number)
        keys.add(current().idempotency_key)
        current().put("never", "written")
        raise Declined(code=51)

    @app.workflow
    async def order():
        try:
            await wf.step.using(retries=2, backoff=0.01)(charge)
        except Declined as error:
            await wf.sleep(0.02)
            return [error.code, str(error)]

    async with working(app):
        assert await (await app.submit(order)).result(SECONDS) == [51, "declined with 51"]
    assert (tries, len(keys)) == ([1, 2, 3], 1)
    assert (await app.client.get("never")).value is None


async def test_failed_run_resumes_from_the_failed_step_of_its_child(app):
    is_broken = True

    def ship():
        if is_broken:
            raise NonRetryable("no truck")
        return count("shipped")

    @app.workflow
    async def shipment():
        await wf.step(count, "packed")
        return await wf.step(ship)

    @app.workflow
    async def order():
        await wf.step(count, "charged")
        return await (await wf.child(shipment)).result()

    async with working(app):
        handle = await app.submit(order)
        with pytest.raises(TaskFailed, match="no truck"):
            await handle.result(SECONDS)
        is_broken = False
        await handle.retry()
        assert await handle.result(SECONDS) == "shipped"
    assert [await counted(app, key) for key in ("charged", "packed", "shipped")] == [1, 1, 1]


async def test_cancel_runs_compensation_in_the_run_and_its_children(app):
    @app.workflow
    async def leg(name: str):
        try:
            await wf.step(count, f"booked/{name}")
            await wf.sleep(timedelta(days=30))
        except asyncio.CancelledError:
            await wf.sleep(0.02)
            await wf.step(count, f"undone/{name}")
            raise

    @app.workflow
    async def trip():
        started = await wf.child(leg.using(id="leg"), "a")
        try:
            await started.result()
        except asyncio.CancelledError:
            await wf.step(count, "refunded")
            raise

    async with working(app):
        handle = await app.submit(trip)
        await suspended(handle, "child")
        await suspended(app.handle("leg"), "sleep")
        assert await handle.cancel() == "running"
        for one in (handle, app.handle("leg")):
            with pytest.raises(TaskCancelled):
                await one.result(SECONDS)
    assert [await counted(app, key) for key in ("booked/a", "undone/a", "refunded")] == [1, 1, 1]


async def test_cancel_waits_for_the_running_step_and_force_does_not(app):
    begun = Counter()
    release = asyncio.Event()

    async def slow(name):
        begun[name] += 1
        await release.wait()
        return count(name)

    @app.workflow
    async def job(name: str):
        await wf.step(slow, name)
        await wf.step(count, "after")

    async with working(app):
        asked = await app.submit(job, "asked")
        forced = await app.submit(job, "forced")
        await until(lambda: len(begun) == 2)
        await asked.cancel()
        await forced.cancel(force=True)
        with pytest.raises(TaskCancelled):
            await forced.result(SECONDS)
        release.set()
        with pytest.raises(TaskCancelled):
            await asked.result(SECONDS)
    assert [await counted(app, key) for key in ("asked", "forced", "after")] == [1, 0, 0]


async def test_replay_keeps_the_winner_of_a_race_and_does_not_start_the_loser(app):
    begun = []
    winners = []

    async def slow():
        begun.append(1)
        await asyncio.Event().wait()

    @app.workflow
    async def race():
        branches = [asyncio.create_task(one) for one in (wf.step(slow), wf.wait_for("stop"))]
        done, pending = await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
        winners.append([branches.index(one) for one in done])
        pending.pop().cancel()
        await wf.wait_for("finish")

    async with working(app):
        handle = await app.submit(race)
        await until(lambda: begun)
        await handle.signal("stop")
        await suspended(handle, "finish")
        await handle.signal("finish")
        await handle.result(SECONDS)
    assert (begun, winners) == ([1], [[1], [1]])


async def test_parallel_steps_on_one_key_lose_no_update(app):
    async def add(_number):
        current().put("sum", b"%d" % (int(await current().aget("sum") or 0) + 1))

    @app.workflow
    async def many():
        await asyncio.gather(*[once(add, number) for number in range(10)])

    async with working(app):
        await (await app.submit(many)).result(SECONDS)
    assert await counted(app, "sum") == 10


async def test_continue_as_new_keeps_signals_in_order_and_drops_the_rest(app):
    @app.workflow
    async def collect(values: list[int]) -> list[int]:
        values.append(await wf.wait_for("value"))
        await wf.step(count, "rounds")
        if len(values) < 5:
            wf.continue_as_new(values)
        return values

    task = collect.using(id="c").task([])
    await app.client.txn(then=[task, *[txn.signal("c", "value", number) for number in range(4)]])
    await app.client.txn(then=[task, txn.signal("c", "value", 4)])
    async with working(app):
        assert await app.handle("c").result(SECONDS) == [0, 1, 2, 3, 4]
    assert await counted(app, "rounds") == 5
    assert await kinds(app.handle("c")) == ["signal", "continued", "step"]


@pytest.mark.parametrize("what", ["write", "task", "late write"])
async def test_continue_as_new_fails_a_run_whose_writes_it_would_discard(app, what):
    task = app.task(name="nothing")(lambda: None)

    @app.workflow
    async def rounds(number: int):
        try:
            if what == "write":
                current().put("round", "1")
            elif what == "task":
                current().submit(task)
            if number:
                wf.continue_as_new(number - 1)
        except Exception:
            await wf.step(count, "refund")
        finally:
            if what == "late write":
                current().put("round", "1")

    async with working(app):
        with pytest.raises(TaskFailed, match="cannot commit"):
            await (await app.submit(rounds, 1)).result(SECONDS)
    assert await counted(app, "round") == await counted(app, "refund") == 0


async def test_continue_as_new_in_a_directly_called_workflow_fails_the_run(app):
    @app.workflow
    async def inner(number: int):
        if number == 2:
            await inner(1)  # a workflow may call itself
        if number:
            wf.continue_as_new(number - 1)

    @app.workflow
    async def outer(number: int):
        await wf.step(count, "outer")
        await inner(number)

    async with working(app):
        await (await app.submit(inner, 2)).result(SECONDS)
        with pytest.raises(TaskFailed, match="start inner with child"):
            await (await app.submit(outer, 1)).result(SECONDS)
    assert await counted(app, "outer") == 1


async def test_new_code_resumes_and_compensates_old_runs(app):
    is_new = False

    @app.workflow
    async def order(name: str):
        if is_new and await wf.patched("review"):
            await wf.step(count, f"reviewed/{name}")
        await wf.step(count, f"charged/{name}")
        try:
            await wf.wait_for("go")
        except asyncio.CancelledError:
            await wf.step(count, f"refunded/{name}")

    async with working(app):
        old = await app.submit(order, "old")
        await suspended(old)
        is_new = True
        new = await app.submit(order, "new")
        await new.signal("go")
        await old.cancel()
        await asyncio.gather(old.result(SECONDS), new.result(SECONDS))
    found = {kv.key.decode(): kv.value for kv in (await app.client.get("", prefix=True)).kvs}
    names = ["charged/old", "refunded/old", "reviewed/new", "charged/new"]
    assert found == dict.fromkeys(names, b"1")
