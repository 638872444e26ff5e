"""Which calls count as the same step: their idempotency keys, and the guide's table of changes to the code."""

from datetime import date

import pytest

from kvstore.tasks import TaskFailed, current
from kvstore.tasks import workflows as wf
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until

SECONDS = 30


def first(_value=None) -> str:
    current().increment("first")
    return "text"


def second(_value=None) -> int:
    current().increment("second")
    return 2


async def deployed(app, old, new):
    """Run the steps `old`, and resume the run with the steps `new`. Each is a tuple of options, function and value."""
    steps = old

    @app.workflow
    async def workflow():
        results = [await wf.step.using(**options)(function, value) for options, function, value in steps]
        await wf.wait_for("deployed")
        return results

    async def is_suspended():
        return (await handle.info()).state == "delayed"

    async with working(app):
        handle = await app.submit(workflow)
        await until(is_suspended)
        steps = new
        await handle.signal("deployed")
        results = await handle.result(SECONDS)
    return results, {kv.key.decode(): int(kv.value) for kv in (await app.client.get("", prefix=True)).kvs}


async def test_step_keeps_its_record_by_its_key_or_its_name(app):
    old = [({}, first, "renamed"), ({"key": 1}, second, "ignored")]
    new = [({"name": "first"}, first, "renamed"), ({"key": 1}, second, "other")]
    assert await deployed(app, old, new) == (["text", 2], {"first": 1, "second": 1})


async def test_recorded_result_that_no_longer_fits_its_type_fails_the_run(app):
    def dated(_value) -> date:
        return date.min

    with pytest.raises(TaskFailed, match="does not fit its annotation"):
        await deployed(app, [({}, first, 1)], [({"name": "first"}, dated, 1)])


async def test_idempotency_key_differs_between_equal_steps_and_between_runs_with_one_id(app):
    keys = []

    def note():
        keys.append(current().idempotency_key)

    @app.workflow
    async def twice():
        await wf.step(note)
        await wf.step(note)
        raise ValueError("so that the run can be dismissed")

    async with working(app):
        for _ in range(2):
            handle = await app.submit(twice.using(id="same"))
            with pytest.raises(TaskFailed):
                await handle.result(SECONDS)
            await handle.dismiss()
    assert len(set(keys)) == 4
