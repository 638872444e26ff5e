"""A step is recorded when it reads its idempotency key or its worker stops, so new code keeps that key."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest
from structlog.testing import capture_logs

from kvstore.tasks import App, TaskCancelled, TaskFailed, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows.engine import closing, taken_keys
from kvstore.tasks.workflows.run import Run
from kvstore.tasks.workflows.store import Store
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.deploys import verdicts
from tests.kvstore.tasks.workflows.support import SECONDS, kinds, once
from tests.support.waiting import until


class Shop:
    """Deploys versions of the run "run". The bank hangs for the worker of `interrupt`, and responds to later ones."""

    def __init__(self, member):
        self.member = member
        self.calls = []
        self.keys = set()
        self.is_slow = True

    async def charge(self, number, currency="EUR"):
        self.keys.add(current().idempotency_key)
        self.calls.append((number, currency, current().number))
        if self.is_slow:
            await asyncio.Event().wait()
        if currency == "lira":
            raise OSError

    def release(self, code):
        app = App(self.member.address)

        @app.workflow(name="order")
        async def order():
            await code()

        return app, order

    async def interrupt(self, code, steps=1):
        expected = len(self.calls) + steps
        self.is_slow = True
        app, order = self.release(code)
        async with app, working(app):
            await app.submit(order.using(id="run"))
            await until(lambda: len(self.calls) == expected)
        self.is_slow = False

    async def crash(self, code, steps=1):
        """Like `interrupt`, but the worker records nothing as it leaves."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Run, "_entries_of_left_steps", lambda _: [])
            await self.interrupt(code, steps)

    def charge_in_thread(self, number, currency="EUR"):
        self.keys.add(current().idempotency_key)
        self.calls.append((number, currency, current().number))
        while self.is_slow and not current().is_cancelled:
            time.sleep(0.01)
        if currency == "lira":
            raise OSError

    async def finish(self, code, verdict="ok"):
        app, _ = self.release(code)
        async with app:
            assert await verdicts(app) == [verdict]
            async with working(app):
                await app.handle("run").result(SECONDS)


@pytest.fixture
def shop(member):
    return Shop(member)


@pytest.mark.parametrize("numbers", [[7], [7, 7, 8]])
async def test_patch_leaves_interrupted_steps_their_keys_and_their_retries(shop, app, numbers):
    async def old():
        await asyncio.gather(*[once(shop.charge, number) for number in numbers])

    async def new():
        currency = ["USD"] if await wf.patched("currency") else []
        await asyncio.gather(*[once(shop.charge, number, *currency) for number in numbers])

    for _ in range(2):  # a step that has a record gets no further entry
        await shop.interrupt(old, len(numbers))
        journal = [entry for entry in await app.handle("run").journal() if entry.kind != "value"]
        assert [(entry.kind, entry.state) for entry in journal] == [("retry", "waiting")] * len(numbers)
    await shop.finish(new)
    assert len(shop.keys) == len(numbers)
    assert shop.calls == [(number, "EUR", 1) for number in numbers] * 3


async def await_foreign_thread():
    """Leave the run without fingerprints."""
    future = asyncio.Future()
    loop = asyncio.get_running_loop()
    threading.Timer(0.05, loop.call_soon_threadsafe, [future.set_result, None]).start()
    await future


@pytest.mark.parametrize("has_fingerprints", [True, False])
@pytest.mark.parametrize("numbers", [[7], [7, 7, 8]])
async def test_patch_after_a_crash_leaves_steps_their_keys(shop, app, numbers, has_fingerprints):
    async def order(*, is_new):
        if not has_fingerprints:
            await await_foreign_thread()
        currency = ["USD"] if is_new and await wf.patched("currency") else []
        await asyncio.gather(*[once(shop.charge_in_thread, number, *currency) for number in numbers])

    for _ in range(2):  # a further entry would renew the retries of a run whose step kills its worker
        await shop.crash(partial(order, is_new=False), len(numbers))
        assert await kinds(app.handle("run")) == ["value"]
    await shop.finish(partial(order, is_new=True), verdict="ok" if has_fingerprints else "undecided")
    assert len(shop.keys) == len(numbers)
    assert sorted(shop.calls) == sorted([(number, "EUR", 1) for number in numbers] * 3)


async def test_unguarded_change_after_a_crash_goes_astray(shop):
    await shop.crash(partial(wf.step, shop.charge_in_thread, 7))
    with pytest.raises(TaskFailed, match="with other arguments"):
        await shop.finish(partial(wf.step, shop.charge_in_thread, 7, "USD"), verdict="astray")
    assert len(shop.calls) == 1


async def test_step_of_a_resumed_run_is_recorded_again(shop, app):
    async def fixed():
        await once(shop.charge_in_thread, 7, "EUR" if await wf.patched("currency") else "lira")

    broken = partial(once, shop.charge_in_thread, 7, "lira")
    await shop.interrupt(broken)
    with pytest.raises(TaskFailed, match="OSError"):
        await shop.finish(broken)
    await app.handle("run").retry()
    await shop.crash(broken)
    with pytest.raises(TaskFailed, match="OSError"):
        await shop.finish(fixed)
    assert len(shop.keys) == 1


async def test_only_a_step_that_reads_its_key_costs_an_entry(app):
    async def pay(number):
        return number and current().idempotency_key

    @app.workflow
    async def order():
        for number in (0, 1, 2):
            await wf.step(pay, number)

    handle = await app.submit(order)
    async with working(app):
        await handle.result(SECONDS)
    assert sorted(await kinds(handle)) == ["step"] * 3 + ["value"] * 2


async def test_thread_gets_no_key_that_could_not_be_recorded(shop, app, monkeypatch):
    outcomes = []

    def charge():
        shop.calls.append(7)
        try:
            outcomes.append(current().idempotency_key)
        except Exception as error:
            outcomes.append(type(error).__name__)

    monkeypatch.setattr(Store, "write", lambda *_: asyncio.Event().wait())
    await shop.crash(partial(wf.step, charge))
    await until(lambda: outcomes)
    assert outcomes == ["RunStopped"]


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(taken_keys, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(taken_keys, "BLOCKED_SECONDS", 0)


@pytest.mark.usefixtures("impatient")
async def test_coroutine_that_blocks_on_a_thread_which_reads_the_key_gets_it(shop):
    async def charge():
        attempt = current()
        with ThreadPoolExecutor() as pool:
            assert pool.submit(lambda: attempt.idempotency_key).result() == attempt.idempotency_key

    shop_app, order = shop.release(partial(once, charge))
    async with shop_app, working(shop_app):
        await (await shop_app.submit(order)).result(SECONDS)


@pytest.mark.usefixtures("impatient")
async def test_step_gets_its_key_while_the_loop_waits_for_that_step(app):
    has_started, is_blocked, has_read = threading.Event(), threading.Event(), threading.Event()

    def charge():
        has_started.set()
        is_blocked.wait(SECONDS)
        try:
            return current().idempotency_key
        finally:
            has_read.set()

    @app.workflow
    async def order():
        return await once(charge)

    async with working(app):
        handle = await app.submit(order)
        await until(has_started.is_set)
        is_blocked.set()
        was_read = has_read.wait(SECONDS)  # this blocks the worker's loop, as a lock that the step holds would
        assert await handle.result(SECONDS)
    assert was_read


async def test_unguarded_change_of_an_interrupted_step_goes_astray(shop):
    await shop.interrupt(partial(wf.step, shop.charge, 7))
    with pytest.raises(TaskFailed, match="with other arguments"):
        await shop.finish(partial(wf.step, shop.charge, 7, "USD"), verdict="astray")
    assert len(shop.calls) == 1


async def test_resuming_takes_the_interruption_of_a_failed_step_out_of_the_past(shop, app):
    async def fixed():
        await once(shop.charge, 7, "EUR" if await wf.patched("currency") else "lira")

    broken = partial(once, shop.charge, 7, "lira")
    await shop.interrupt(broken)
    with pytest.raises(TaskFailed, match="OSError"):
        await shop.finish(broken)
    await app.handle("run").retry()
    await shop.finish(fixed, verdict="undecided")  # a resumption leaves no fingerprint
    assert shop.calls[-1] == (7, "EUR", 1)


async def test_run_can_be_cancelled_at_an_interrupted_step(shop, app):
    code = partial(wf.step, shop.charge, 7)
    await shop.interrupt(code)
    await app.handle("run").cancel()
    with pytest.raises(TaskCancelled):
        await shop.finish(code)
    assert len(shop.calls) == 1


async def test_step_that_commits_as_it_is_interrupted_gets_no_further_entry(shop, app):
    async def stubborn():
        shop.calls.append(7)
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    await shop.interrupt(partial(wf.step, stubborn))
    assert await kinds(app.handle("run")) == ["step"]


async def test_thread_that_outlives_its_worker_is_recorded(shop, app):
    responded = threading.Event()

    def charge():
        shop.calls.append(7)
        responded.wait()

    try:
        await shop.interrupt(partial(wf.step, charge))
        assert await kinds(app.handle("run")) == ["retry"]
    finally:
        responded.set()


async def test_key_keeps_the_idempotency_key_of_a_step_that_could_not_be_recorded(shop, app, monkeypatch):
    keyed = wf.step.using(key=7)

    async def new():
        await keyed(shop.charge, 7, "USD" if await wf.patched("currency") else "EUR")

    with monkeypatch.context() as outage, capture_logs() as logs:
        outage.setattr(Store, "write", lambda *_: asyncio.Event().wait())
        outage.setattr(closing, "RECORD_SECONDS", 0)
        await shop.interrupt(partial(keyed, shop.charge, 7))
    assert "could not record an interrupted step" in [line["event"] for line in logs]
    assert await kinds(app.handle("run")) == []

    await shop.finish(new)
    assert shop.calls == [(7, "EUR", 1), (7, "USD", 1)]
    assert len(shop.keys) == 1


isolated_app = App()


async def hang():
    current().progress("charging")
    await asyncio.Event().wait()


@isolated_app.workflow(isolated=True)
async def isolated_order():
    await wf.step(hang)


async def test_isolated_run_records_its_step_before_its_process_is_killed(member, app):
    async def is_charging():
        return (await handle.info()).progress == "charging"

    isolated_app.endpoints = member.address
    handle = await app.submit(isolated_order)
    async with isolated_app, working(isolated_app):
        await until(is_charging)
    assert await kinds(handle) == ["retry"]
