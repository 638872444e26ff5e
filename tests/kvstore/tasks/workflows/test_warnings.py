"""What a run would skip, reorder or misreport is reported. Correct use gets no warning."""

import asyncio
from contextlib import suppress

import pytest
from structlog.testing import capture_logs

from kvstore.client.logs import log_once
from kvstore.tasks import App, Retry, TaskCancelled, current
from kvstore.tasks.workflows import sleep, step, wait_for
from kvstore.tasks.workflows.testing import InlineRun
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until


class Down(Exception):
    pass


async def work(name): ...


async def warnings_of(function, text, *, cancels=False):
    log_once.cache_clear()
    run = InlineRun()
    if cancels:
        run.cancel(after=10)
    with capture_logs() as lines, suppress(TaskCancelled):
        await run.arun(App().workflow(function))
    return sum(text in line["event"] for line in lines if line["log_level"] == "warning")


@pytest.mark.parametrize(("error", "kind"), [(Down("no cards"), "step_failed"), (Retry(), "suspended")])
async def test_outcome_of_a_run_that_waits_to_retry_a_step(app, error, kind):
    async def charge():
        if current().number == 1:
            raise error

    @app.workflow
    async def order():
        await step(charge)
        await wait_for("never")

    outcomes = []
    app.on_outcome(outcomes.append)
    await app.submit(order)
    async with working(app):
        await until(lambda: len(outcomes) == 2)
    assert [one.kind for one in outcomes] == [kind, "suspended"]
    first = outcomes[0]
    assert first.is_failure == (first.exception is error) == ("no cards" in first.error) == (kind == "step_failed")


@pytest.mark.parametrize("pause", [sleep, asyncio.sleep])
async def test_cancellation_that_cuts_compensation_short(pause):
    async def undo():
        await pause(60)
        await step(work, "refund")

    async def compensating():
        try:
            raise Down
        except Down:
            await undo()

    async def retrying():
        try:
            raise Down
        except Down:
            await pause(60)
        await step(work, "again")

    for function in (compensating, retrying, undo):
        assert await warnings_of(function, "has interrupted", cancels=True) == (function is compensating)


@pytest.mark.parametrize(
    ("new_name", "text", "count"),
    [("bill", "it has run twice", 1), (None, "records unused", 1), ("charge", "records unused", 0)],
    ids=["renamed", "removed", "only moved"],
)
async def test_finished_run_with_an_unused_step(new_name, text, count):
    charges = []

    async def charge():
        charges.append(1)

    async def order():
        is_old_code = not charges
        if is_old_code:
            await step.using(name="charge")(charge)
        await sleep(1)
        await step(work, "ship")
        await sleep(2)
        if new_name:
            await step.using(name=new_name)(charge)

    assert await warnings_of(order, text) == count
    assert len(charges) == (2 if new_name == "bill" else 1)


@pytest.mark.parametrize("later", [int, str])
async def test_recorded_result_of_another_type(later):
    kinds = iter([int, later])

    async def order():
        kind = next(kinds)

        async def price() -> kind:
            return kind(7)

        await step(price)
        await sleep(1)

    assert await warnings_of(order, "return type") == (later is str)


@pytest.mark.filterwarnings("error::UserWarning")
async def test_inline_run_warns_of_the_real_client(app):
    async def read():
        await app.client.get("key")

    @app.workflow
    async def order():
        await step(read)

    with pytest.warns(UserWarning, match="real cluster"):
        await InlineRun().arun(order)
    await read()
