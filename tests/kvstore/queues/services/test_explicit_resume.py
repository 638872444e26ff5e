"""A paused schedule and a compensated run are resumed only on request. Below level 12, the client sees to that."""

import pytest

from kvstore.client import Client
from kvstore.client.errors import Compensated
from kvstore.common import levels
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks import App, NonRetryable, TaskFailed
from kvstore.tasks.workflows import step
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.tasks.workers import working


@pytest.fixture(params=[levels.EXPLICIT_RESUME - 1, levels.EXPLICIT_RESUME])
async def member(request, tmp_path):
    running = RunningMember(tmp_path / "state")
    running.level = request.param
    async with running:
        yield running


async def test_setting_a_schedule_keeps_its_pause(member):
    async def set_and_get(**options):
        await client.tasks.set_schedule("s", Task(), **options)
        [schedule] = await client.tasks.schedules()
        return schedule.paused, bool(schedule.next_ms)

    async with Client(member.url, timeout=60) as client:
        assert await set_and_get(every=60) == (False, True)
        await client.tasks.pause_schedule("s")
        assert await set_and_get(every=30) == (True, False)
        assert await set_and_get(every=30, paused=False) == (False, True)
        assert await set_and_get(every=30, paused=True) == (True, False)
        await client.tasks.pause_schedule("s", paused=False)
        assert await set_and_get(every=30) == (False, True)


async def test_refunded_order_is_shipped_only_on_confirmation(member):
    outage = [True]

    def ship():
        if outage:
            raise NonRetryable
        return "shipped"

    async with App(member.url, timeout=60) as app, working(app):

        @app.workflow
        async def order():
            try:
                return await step(ship)
            except Exception:
                await step(str, "refunded")
                raise

        run = await app.submit(order)
        with pytest.raises(TaskFailed):
            await run.result(60)
        outage.clear()
        for from_step in (None, 1):
            with pytest.raises(Compensated):
                await run.retry(from_step=from_step)
        assert (await run.info()).state == "failed"
        await run.retry(confirmed=True)
        assert await run.result(60) == "shipped"
