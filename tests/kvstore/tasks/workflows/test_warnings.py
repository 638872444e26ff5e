"""What a run would misreport is reported. Correct use gets no warning."""

import pytest
from structlog.testing import capture_logs

from kvstore.client.logs import log_once
from kvstore.tasks import App, Retry, current
from kvstore.tasks.workflows import sleep, step, wait_for
from kvstore.tasks.workflows.testing import InlineRun
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until


class Down(Exception):
    pass


async def warnings_of(function, text):
    log_once.cache_clear()
    with capture_logs() as lines:
        await InlineRun().arun(App().workflow(function))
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
