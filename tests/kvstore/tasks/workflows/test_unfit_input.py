"""Arguments and signals that fit the code of only one of two workers, or of neither."""

from contextlib import asynccontextmanager, suppress
from datetime import date
from enum import Enum

import pytest

from kvstore.tasks import App, TaskFailed
from kvstore.tasks import workflows as wf
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.support import SECONDS, suspended
from tests.support.waiting import until


@pytest.fixture
def apps(member):
    return [App(member.address, strict_workflows=True, task_defaults={"retries": 0}) for _ in range(2)]


@asynccontextmanager
async def both_working(old, new):
    async def have_both_registered():
        return [queue.workers for queue in await old.client.tasks.queues()] == [2]

    async with old, new, working(old), working(new):
        await until(have_both_registered)
        yield


@pytest.mark.parametrize(("kind", "options"), [("task", {}), ("workflow", {}), ("workflow", {"strict": False})])
async def test_arguments_find_the_worker_that_they_fit(apps, kind, options):
    old, new = apps
    calls = []

    @getattr(old, kind)(name="deliver", **options)
    async def old_deliver(day: date | None):
        calls.append(day)
        return len(day)

    @getattr(new, kind)(name="deliver", **options)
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
