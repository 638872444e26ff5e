"""Data that would arrive changed is refused by its sender, and does not fit a worker. Started runs go on."""

import asyncio
import functools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from typing import Any, TypedDict

import pydantic
import pytest

from kvstore.client import txn
from kvstore.embedded import Member
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks import App, InlineAttempt, InvalidOption, TaskFailed, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.function import make_task
from kvstore.tasks.workflows import sync
from kvstore.tasks.workflows.testing import InlineRun
from tests.kvstore.tasks.workers import working
from tests.kvstore.tasks.workflows.support import SECONDS, suspended


@dataclass(frozen=True)
class Payment:
    amount: int


@dataclass
class Basket:
    counts: dict[int, int]


class Row(TypedDict):
    amount: int


class Price(pydantic.BaseModel):
    amount: int = pydantic.Field(alias="sum")


class Prices(pydantic.BaseModel):
    prices: list[Price]


class OpenPrice(Price, extra="allow"): ...


class LenientPrice(Price, extra="ignore"): ...


def taking(hint):
    def function(value):
        return repr(value)

    function.__annotations__ = {"value": hint}
    return App().task(function)


@pytest.fixture
async def app():
    with Member() as member:
        async with App(member.address, task_defaults={"retries": 0}) as app:
            yield app


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        *[(hint, {1: 2}) for hint in (Any, dict, dict[str, int], dict[Any, Any])],
        (Any, [{"a": {None: 1}}]),
        *[(hint, "21") for hint in (int, float, bool, int | None, int | date)],
        *[(hint, "12") for hint in (list, list[int], list[str], list[int] | None, set[int], tuple[int, ...])],
        *[(hint, "12") for hint in (Sequence[int], Iterable[date])],
        *[(hint, '{"a":1}') for hint in (dict, dict[int, int], Mapping[str, int], Row)],
        (list[list[int]], ["12"]),
        (Basket, Basket("12")),
        (list[int], [1, "2"]),
        (list[int] | None, ["2"]),
        (tuple[str, int], ("1", "2")),
        (dict[str, float], {"a": "2"}),
        (Payment, Payment("21")),
        (Row, {"amount": "21"}),
        (Payment, {"amount": 100, "currency": "JPY"}),
    ],
    ids=str,
)
def test_sender_refuses_what_would_arrive_changed(hint, value):
    with pytest.raises(InvalidOption):
        taking(hint).task(value)
    with pytest.raises(InvalidOption):
        taking(hint).task(value=value)
    with pytest.raises(InvalidOption):
        txn.signal("run", "name", value, kind=hint)


def test_senders_without_an_annotation_refuse_keys_that_become_text():
    with pytest.raises(InvalidOption, match="kind="):
        txn.signal("run", "name", {1: 2})
    with pytest.raises(InvalidOption, match="as text"):
        make_task("name", [{1: 2}], {}, {})
    with pytest.raises(InvalidOption, match="as text"):
        InlineAttempt().submit(taking(Any), {1: 2})


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (dict[int, str], {1: "a"}),
        (Any, {"1": "a"}),
        (Basket, Basket({1: 2})),
        (int | str, "21"),
        (list[int] | list[str], ["21"]),
        *[
            (hint, "21")
            for hint in (list[int] | str, Sequence[int] | str, Sequence, Sequence[str], Iterable[str | int])
        ],
        (float, 21),
        (Prices, Prices(prices=[Price(sum=1)])),
        (OpenPrice, OpenPrice(sum=1, currency="JPY")),
    ],
    ids=str,
)
def test_what_an_annotation_restores_is_sent(hint, value):
    assert InlineAttempt().run(taking(hint), value) == repr(value)

    @App().workflow
    async def receive():
        return repr(await wf.wait_for("name", hint))

    run = InlineRun()
    run.signal("name", value, kind=hint)
    assert run.run(receive) == repr(value)


@pytest.mark.parametrize(
    ("hint", "argument"),
    [
        (int, '"21"'),
        (list[int], '"21"'),
        (Payment, '{"amount": 100, "currency": "JPY"}'),
        (set[Payment], '[{"amount": 100, "currency": "JPY"}]'),
        (Prices, '{"prices": [{"sum": 100, "currency": "JPY"}]}'),
    ],
    ids=str,
)
def test_task_does_not_fit_a_worker_that_would_change_it(hint, argument):
    payload = f"[[{argument}],{{}}]".encode()
    assert taking(hint)._refuses(payload)
    with pytest.raises(InvalidOption, match=r"currency|text"):
        taking(hint).decode_arguments(payload)


def test_model_may_declare_that_it_ignores_fields():
    assert not taking(LenientPrice)._refuses(b'[[{"sum": 100, "currency": "JPY"}],{}]')


def test_decorator_may_convert_text():
    def double(number: int):
        return number * 2

    task = App().task(functools.wraps(double)(lambda number: double(int(number))))
    assert not task._refuses(b'[["21"],{}]')
    assert InlineAttempt().run(task, "21") == InlineAttempt().run(task, number="21") == 42
    assert InlineAttempt().run(App().task(pydantic.validate_call(taking(int).function)), "21") == "21"


@pytest.mark.parametrize("kind", ["task", "workflow"])
async def test_unfit_task_fails_without_being_called(app, kind):
    @getattr(app, kind)(name="pay")
    async def pay(payment: Payment): ...

    payload = b'[[{"amount": 100, "currency": "JPY"}],{}]'
    await app.client.tasks.submit([Task(id="a", name="pay", payload=payload, is_workflow=kind == "workflow")])
    async with working(app):
        with pytest.raises(TaskFailed, match=r"Payment\.currency"):
            await app.handle("a").result(SECONDS)


async def test_started_run_keeps_its_arguments_children_and_signals(app):
    """The first code is allowed to send what the second is not, as an older release was."""

    def deploy(count_hint, keys_hint):
        app.functions.clear()

        async def inner(keys):
            return [*await wf.wait_for("keys")]

        async def outer(count):
            started = await wf.child(child, {1: 2})
            await started.signal("keys", {3: 4}, kind=keys_hint)
            await wf.wait_for("go")
            return count, await started.result()

        inner.__annotations__ = {"keys": keys_hint}
        outer.__annotations__ = {"count": count_hint}
        child = app.workflow(name="inner")(inner)
        return app.workflow(name="outer")(outer)

    handle = await app.submit(deploy(str, dict[int, int]), "21")
    async with working(app):
        await suspended(handle, "signal go")
    deploy(int, Any)
    await handle.signal("go")
    async with working(app):
        assert await handle.result(SECONDS) == ["21", ["3"]]


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("sender", ["task", "txn.signal", "app.submit", "app.submit_group", "handle.signal"])
async def test_refusal_reaches_no_handler_of_a_workflow(app, sender, is_async):
    audit = taking(Any)
    refunds = []
    send = {
        "task": audit.task,
        "txn.signal": functools.partial(txn.signal, "run", "items"),
        "app.submit": functools.partial(app.submit, audit),
        "app.submit_group": functools.partial(app.submit_group, [], audit),
        "handle.signal": functools.partial(app.handle("run").signal, "items"),
    }[sender]

    def refund():
        refunds.append("refund")

    async def order():
        try:
            await send({17: 2})
        except Exception:
            await wf.step(refund)
            raise

    def blocking_order():
        try:
            asyncio.run(send({17: 2}))
        except Exception:
            sync.step(refund)
            raise

    workflow = app.workflow(order if is_async else blocking_order)
    async with working(app):
        with pytest.raises(TaskFailed, match="as text"):
            await (await app.submit(workflow)).result(SECONDS)
    assert not refunds


@pytest.mark.parametrize("sender", ["child", "child's signal", "step", "submit", "signal"])
async def test_refusal_stops_a_run_without_compensation_until_its_code_is_corrected(app, sender):
    items = {17: 2}
    calls = []

    @app.workflow
    async def ship(items=None):
        await wf.wait_for("items")

    def refund():
        calls.append("refund")

    def charge():
        calls.append("charge")
        if sender == "step":
            current().submit(ship, items)

    @app.workflow
    async def order():
        try:
            await wf.step(charge)
            started = await wf.child(ship, items if sender == "child" else None)
            if sender == "child's signal":
                await started.signal("items", items)
            elif sender == "submit":
                current().submit(ship, items)
            elif sender == "signal":
                current().signal(started.id, "items", items)
        except Exception:
            await wf.step(refund)
            raise

    async with working(app):
        handle = await app.submit(order)
        with pytest.raises(TaskFailed, match="as text"):
            await handle.result(SECONDS)
        assert calls == ["charge"]
        items = {"17": 2}
        await handle.retry()
        await handle.result(SECONDS)
    assert calls == ["charge"] * (2 if sender == "step" else 1)


async def test_task_whose_submission_is_refused_is_not_retried(app):
    calls = []

    @app.task(retries=1)
    def charge():
        calls.append("charge")
        current().submit(taking(Any), {17: 2})

    async with working(app):
        with pytest.raises(TaskFailed, match="as text"):
            await (await app.submit(charge)).result(SECONDS)
    assert calls == ["charge"]
