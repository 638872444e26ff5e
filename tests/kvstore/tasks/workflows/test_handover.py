"""A worker that stops records the steps that it interrupts, so that new code cannot change their idempotency keys."""

import asyncio
import threading
from contextlib import suppress
from functools import partial

import pytest
from structlog.testing import capture_logs

from kvstore.tasks import App, TaskCancelled, TaskFailed, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows.engine import closing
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
        self.calls.append((number, currency, current().number))
        self.keys.add(current().idempotency_key)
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
        journal = await app.handle("run").journal()
        assert [(entry.kind, entry.state) for entry in journal] == [("retry", "waiting")] * len(numbers)
    await shop.finish(new)
    assert len(shop.keys) == len(numbers)
    assert shop.calls == [(number, "EUR", 1) for number in numbers] * 3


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
        with suppress(asyncio.CancelledError):
            await shop.charge(7)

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
