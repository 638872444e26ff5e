"""What a run would skip, reorder or misreport is reported. Correct use gets no warning."""

import asyncio
from contextlib import suppress

import pytest
from structlog.testing import capture_logs

from kvstore.client.logs import log_once
from kvstore.tasks import App, Retry, TaskCancelled, current
from kvstore.tasks.workflows import Cancelled, sleep, step, sync, wait_for
from kvstore.tasks.workflows.testing import InlineRun
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until


class Down(Exception):
    pass


async def work(name): ...


async def warnings_of(function, text, *, cancels=False):
    log_once.cache_clear()
    test = InlineRun()
    if cancels:
        test.cancel(after=10)
    with capture_logs() as lines, suppress(TaskCancelled):
        await test.arun(App().workflow(function))
    return sum(text in line["event"] for line in lines)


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


@pytest.mark.parametrize("waits", [False, True])
async def test_compensation_that_overtakes_a_branch_of_gather(waits):
    async def fail():
        raise Down

    async def book():
        await sleep(5)
        await step(work, "book")

    async def trip():
        branches = [asyncio.create_task(one()) for one in (fail, book)]
        try:
            await asyncio.gather(*branches)
        except Down:
            if waits:
                await asyncio.wait(branches)
            await step(work, "undo")

    assert await warnings_of(trip, "gather") == (not waits)


async def test_fallback_that_completes_a_cancelled_run():
    async def fallback():
        with suppress(Exception):
            await sleep(60)

    async def deliberate():
        with suppress(Cancelled):
            await sleep(60)

    def blocking():
        with suppress(Cancelled):
            sync.sleep(60)

    async def grouped():
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(sleep(60))
        except* Cancelled:
            pass

    for function in (fallback, deliberate, blocking, grouped):
        assert await warnings_of(function, "cancelled run completes", cancels=True) == (function is fallback)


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
