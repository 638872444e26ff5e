"""Strict runs on real workers whose code differs without a guard."""

import asyncio
from collections import Counter
from datetime import date

import pytest

from kvstore.tasks import App, TaskFailed
from kvstore.tasks import workflows as wf
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.deploys import counts, verdicts
from tests.kvstore.tasks.workflows.support import SECONDS, count, suspended
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("runs", [12, pytest.param(100, marks=pytest.mark.long)])
async def test_runs_finish_while_both_versions_run(member, runs):
    outcomes = Counter()

    def release(version):
        app = App(member.address)
        app.on_outcome(lambda outcome: outcomes.update([outcome.kind]))

        @app.workflow(name="order", retries=0)
        async def order(number: int) -> str:
            await wf.step(count, f"charge/{number}")
            if version == "new":
                await wf.set_status("charged")
            await wf.wait_for("go")
            await wf.step(count, f"ship/{number}")
            await wf.sleep(0.01)
            return version

        return app, order

    async def begin(numbers):
        handles = await asyncio.gather(*[old.submit(order, number) for number in numbers])
        for handle in handles:
            await suspended(handle, "go")
        return handles

    async def have_both_registered():
        return [queue.workers for queue in await old.client.tasks.queues()] == [2]

    old, order = release("old")
    new, _ = release("new")
    async with old, new, working(old, concurrency=2):
        handles = await begin(range(runs // 2))
        async with working(new, concurrency=runs):
            await until(have_both_registered)
            handles += await begin(range(runs // 2, runs))
            await asyncio.gather(*[handle.signal("go") for handle in handles])
            assert {await handle.result(2 * SECONDS) for handle in handles} == {"old", "new"}
        assert await counts(old) == {f"{step}/{number}": 1 for step in ("charge", "ship") for number in range(runs)}
    assert outcomes["released"]
    assert not outcomes["raised"]


def saga(member, text="mail", argument=str, result=str):
    app = App(member.address)

    def mail(text) -> result:
        return count(text)

    @app.workflow(name="delivery")
    async def delivery(_address: argument):
        await wf.step(mail, text)
        await wf.wait_for("go")
        await wf.step(count, "ship")

    @app.workflow(name="order")
    async def order():
        try:
            await (await wf.child(delivery.using(id="delivery"), "home")).result()
        except Exception, asyncio.CancelledError:
            await wf.finish(wf.step(count, "refund"))
            raise

    return app, order


@pytest.mark.parametrize("change", [{"text": "typo"}, {"argument": date}, {"result": date}])
async def test_astray_child_is_checked_and_resumed_without_compensation(member, change):
    old, order = saga(member)
    new, _ = saga(member, **change)
    delivery = old.handle("delivery")
    async with old, new:
        async with working(old):
            await suspended(handle := await old.submit(order), "child")
            await suspended(delivery, "go")
        async with working(new):
            await delivery.signal("go")
            with pytest.raises(TaskFailed):
                await delivery.result(SECONDS)
        assert (await delivery.info()).is_astray
        assert "astray" in await verdicts(new)
        assert await verdicts(old) == ["ok", "ok"]
        assert (await old.client.tasks.cancel_all(parent=handle.id, dry_run=True)).ids == ("delivery",)
        async with working(old):
            await delivery.retry()
            await handle.result(SECONDS)
        assert await counts(old) == {"mail": 1, "ship": 1}


async def test_run_with_the_id_of_a_cancelled_one_starts_after_its_compensation(app):
    @app.workflow
    async def upload(version: str):
        try:
            return version, await wf.wait_for("go")
        finally:
            await wf.step(count, f"cleaned {version}")

    async with working(app):
        await suspended(first := await app.submit(upload.using(id="document"), "first"), "go")
    await first.cancel()
    second = await app.submit(upload.using(id="document"), "second")
    await second.signal("go", "early")
    async with working(app):
        assert await second.result(SECONDS) == ["second", "early"]
    assert await counts(app) == {"cleaned first": 1, "cleaned second": 1}
