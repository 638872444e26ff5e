"""Warnings about values that arrive changed, and about what a check or a simulation leaves out."""

from contextlib import suppress
from decimal import Decimal

import pytest
from structlog.testing import capture_logs

from kvstore.client.logs import log_once
from kvstore.tasks import App, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows.check import check_runs
from kvstore.tasks.workflows.testing import InlineRun


class Declined(Exception):
    charged = 0

    def __init__(self, charged):
        self.charged = charged
        self.connection = object()


@pytest.mark.parametrize(
    ("error", "lost"),
    [
        (Declined(Decimal(5)), [("charged",)]),
        (Declined(5), []),
        (ExceptionGroup("", [ValueError()] * 11), [("exceptions",)]),
        (ExceptionGroup("", [ValueError()] * 10), []),
    ],
)
async def test_exception_that_loses_parts_warns(error, lost):
    async def fail():
        raise error

    @App().workflow
    async def order() -> None:
        with suppress(Exception):
            await wf.step.using(retries=0)(fail)

    log_once.cache_clear()
    with capture_logs() as logs:
        await InlineRun().arun(order)
    assert [one["lost"] for one in logs if "lost" in one] == lost


@pytest.mark.parametrize("case", ["taken", "cancelled"])
async def test_inline_run_refuses_a_reused_id(case):
    app = App()

    @app.task
    def mail() -> None: ...

    @app.workflow
    async def order() -> None:
        first = await wf.child(mail.using(id="mail"))
        if case == "taken":
            await wf.child(mail.using(id="mail"))
        else:
            await first.cancel()
            current().submit(mail.using(id="mail"))

    with pytest.raises(NotImplementedError, match=case):
        await InlineRun().arun(order)


async def test_replay_lists_a_run_in_another_queue(app):
    @app.workflow
    async def order() -> None: ...

    await app.submit(order.using(queue="express"))
    assert [one.verdict async for one in check_runs(app)] == ["undecided"]
    assert [one.verdict async for one in check_runs(app, ["express"])] == ["ok"]
