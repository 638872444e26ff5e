"""Headers, traces, outcome hooks, and a worker's metrics."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any
from unittest import mock

import httpx
import pytest
from fastapi import FastAPI
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from kvstore.client import SyncClient, tracing, txn
from kvstore.common.queues.task_rules import HANDLER_BYTES_MAX
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks import AttemptOutcome, InvalidOption, SyncApp, TaskCancelled, TaskFailed, Worker
from kvstore.tasks.change import running
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.tasks.traced_app import accept, app, killed, misbehave, where
from tests.kvstore.tasks.workers import working
from tests.support.ports import free_ports
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "state") as member:
        app.endpoints = member.url
        async with app:
            yield member


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemorySpanExporter]:
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)  # `set_tracer_provider` cannot be undone
    monkeypatch.setenv("TRACED_APP_WORKER", "1")
    yield exporter
    provider.shutdown()


@pytest.fixture
def outcomes(monkeypatch: pytest.MonkeyPatch) -> list[AttemptOutcome]:
    found: list[AttemptOutcome] = []
    monkeypatch.setattr(app.hooks, "outcome", [])
    app.on_outcome(lambda _: 1 / 0)
    app.on_outcome(found.append)
    return found


def request() -> Any:
    return trace.get_tracer("test").start_as_current_span("request")


def tree(spans: tuple[ReadableSpan, ...], parent: int | None = None, depth: int = 0) -> list[str]:
    lines = []
    for span in sorted(spans, key=lambda span: span.start_time or 0):
        if (span.parent and span.parent.span_id) == parent:
            outcome = (span.attributes or {}).get("kvstore.outcome", "")
            lines += [f"{'  ' * depth}{span.name} {outcome}".rstrip(), *tree(spans, span.context.span_id, depth + 1)]
    return lines


async def test_one_trace_leads_from_a_web_request_to_a_consumer(
    member: RunningMember, spans: InMemorySpanExporter, outcomes: list[AttemptOutcome]
) -> None:
    web = FastAPI()

    @web.post("/orders")
    async def order() -> None:
        await app.submit(accept.using(headers={"tenant": "acme"}), 1042)

    async with working(app), app.client.consume("mail", topic="shipped") as messages:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url="http://shop") as browser:
            (await browser.post("/orders")).raise_for_status()
        await until(lambda: any(one.kind == "suspended" for one in outcomes))
        member.server.clock += 3601
        assert await app.handle("order-1042").result(60) == "acme"
        async for message in messages:
            with trace.get_tracer("test").start_as_current_span("send mail"):
                await messages.done(message)
            break
        await until(lambda: len(outcomes) == 4)
    assert trace.get_current_span() is trace.INVALID_SPAN
    finished = spans.get_finished_spans()
    assert len({span.context.trace_id for span in finished}) == 1
    assert [line for line in tree(finished) if "fastapi." not in line] == [
        "POST /orders",
        "    send default",
        "      process accept completed",
        "        send default",
        "          process fulfil suspended",
        "            step charge",
        "          process fulfil completed",
        "            send default",
        "              process where completed",
        "            step ship",
        "              send shipped",
        "                process shipped",
        "                  send mail",
    ]


async def test_every_way_to_submit_continues_the_trace(member: RunningMember, spans: InMemorySpanExporter) -> None:
    def submit_blocking() -> str:
        with SyncApp(app) as jobs:
            return jobs.submit(where).id

    isolated = app.functions["where_isolated"].using(headers={"a": "ü"})
    with request() as span:
        ids = [(await app.submit(isolated)).id, await asyncio.to_thread(submit_blocking)]
        ids += [(await app.submit_group([first := where.task()], where)).id, first.id]
        await app.client.txn(then=[in_txn := where.task()])
        async with app.transaction() as change:
            ids += [in_txn.id, change.submit(where)]
        failing = await app.submit(misbehave.using(on_failure=where), "raised")
        await app.schedule("hourly", in_txn, every=3600)
    async with working(app):
        found = [await app.handle(id_).result(60) for id_ in ids]
        await until(lambda: sum(one.name == "process where" for one in spans.get_finished_spans()) == 6)
    assert [trace_id for trace_id, _ in found] == [span.context.trace_id] * 6
    assert found[0][1] == {"a": "ü"}
    assert {one.context.trace_id for one in spans.get_finished_spans()} == {span.context.trace_id}
    (failed,) = [one for one in spans.get_finished_spans() if not one.status.is_ok]
    assert failed.attributes
    assert (failed.attributes["messaging.message.id"], failed.attributes["error.type"]) == (failing.id, "ValueError")
    assert not (await app.client.tasks._schedules("hourly", "", None))[0].task.trace_context


async def test_tracing_makes_no_request_fail_or_repeat(member: RunningMember, spans: InMemorySpanExporter) -> None:
    client = app.client
    log = mock.Mock()
    for _ in range(2):
        with request(), mock.patch("kvstore.client.tracing.log", log):
            await client.txn(
                then=[where.using(on_failure=where).task(), txn.message("keyed", "x")], idempotency_key="order-7"
            )
            published = await client.publish("once", "x", id="order-7")
        log.warning.assert_not_called()
    assert published.repeated
    (keyed,), _ = await client.tasks.find()
    assert (await client.tasks._definition(keyed.id)).trace_context
    await client.publish("untraced", "x")
    assert (await client.get("kvstore/topics/untraced/")).value == b"x"

    handler = Task(name="handler", payload=bytes(HANDLER_BYTES_MAX - 20))
    large = Task(name="large", payload=bytes(client._calls.limits.request_bytes - 1000))
    token = context.attach(baggage.set_baggage("large", "x" * 3000))
    with request(), mock.patch("kvstore.client.tracing.log") as log:
        ids = [(await client.tasks.submit([task])).ids[0] for task in (Task(name="a", on_failure=handler), large)]
    context.detach(token)
    assert log.warning.call_args.kwargs == {"headers": ("baggage",)}
    stored = [await client.tasks._definition(id_) for id_ in ids]
    assert [[one.name for one in task.trace_context] for task in stored] == [
        ["traceparent", "baggage"],
        ["traceparent"],
    ]


async def test_message_without_headers_is_stored_as_published(
    member: RunningMember, spans: InMemorySpanExporter
) -> None:
    client = app.client
    with request():
        await client.publish("transfers", "5")
        await client.publish("transfers", "5", key="checked", expected=0)
        await client.txn(then=[txn.message("transfers", "5", key="txn")])
        async with app.transaction() as change:
            change.message("transfers", "5", key="change")
            change.submit(where)
    for key in ("", "checked", "txn", "change"):
        assert (await client.get(f"kvstore/topics/transfers/{key}")).value == b"5"


async def test_span_of_a_batch_links_to_its_messages(member: RunningMember, spans: InMemorySpanExporter) -> None:
    for _ in range(2):
        with request():
            await app.client.publish("shipped", "", headers={"type": "text"})
    async with app.client.consume("mail", topic="shipped") as messages:
        await messages.done(await anext(messages.batches(2)))
    sent = [span.context.span_id for span in spans.get_finished_spans() if span.name == "send shipped"]
    [processed] = [span for span in spans.get_finished_spans() if span.name == "process shipped"]
    assert [link.context.span_id for link in processed.links] == sent


@pytest.mark.parametrize("kind", ["consume", "subscribe"])
async def test_blocking_consumer_has_a_span_for_each_message(
    member: RunningMember, spans: InMemorySpanExporter, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_PYTHON_KVSTORE_TRACE_ALL_MESSAGES", "true")

    def consume() -> None:
        with SyncClient(member.url) as client:
            with suppress(KeyError), getattr(client, kind)("mail", topic="shipped") as messages:
                with request():
                    client.publish("shipped", "1", key="k")
                    client.txn(then=[txn.message("shipped", "2", key="k")])
                for number, message in enumerate(messages):
                    messages.done(message, tasks=[{0: where}[number].task()])
            assert trace.get_current_span() is trace.INVALID_SPAN

    await asyncio.to_thread(consume)
    sent = ["  send shipped", "    process shipped"]
    assert tree(spans.get_finished_spans()) == ["request", *sent, "      send default", *sent]
    assert [one.status.description for one in spans.get_finished_spans() if not one.status.is_ok] == ["KeyError"]


async def test_outcome_hook_sees_the_context_of_the_task_hooks(
    member: RunningMember, outcomes: list[AttemptOutcome], monkeypatch: pytest.MonkeyPatch
) -> None:
    scope = ContextVar("scope", default="")
    seen = {}

    def own_scope(_: object, attempt: Any) -> Iterator[None]:
        token = scope.set(attempt.id)
        yield
        scope.reset(token)

    monkeypatch.setattr(app.hooks, "task", [own_scope])
    app.on_outcome(lambda outcome: seen.update({outcome.id: (scope.get(), running.get(None))}))
    await app.submit(where.using(id="thread"))
    await app.submit(misbehave.using(id="loop"), "raised")
    async with working(app):
        await until(lambda: len(seen) == 2)
    assert seen == {"thread": ("thread", None), "loop": ("loop", None)}


def test_opentelemetry_and_prometheus_are_not_imported() -> None:
    code = "import sys, kvstore.tasks as t; t.Worker(t.App()); print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"opentelemetry", "prometheus_client"}.intersection(modules)


@pytest.mark.parametrize("headers", [[], {"": "a"}, {"a": 1}, {"a": "\ud800"}, {"a": "x" * 2**14}])
def test_invalid_headers_are_refused(headers: Any) -> None:
    with pytest.raises(InvalidOption, match="headers"):
        where.using(headers=headers)


async def test_hook_and_metrics_get_every_outcome(member: RunningMember, outcomes: list[AttemptOutcome]) -> None:
    kinds = ["completed", "raised", "refused", "cancelled"]
    address = f"127.0.0.1:{free_ports(1)[0]}"
    handles = [await app.submit(misbehave.using(id=kind), kind) for kind in kinds]
    handles += [await app.submit(misbehave.using(id="timed_out", run_timeout=0.05), "timed_out")]
    handles += [await app.submit(killed.using(id="crashed"))]
    handles += [await app.submit(misbehave.using(id="raised/last retry"), "retry")]
    await app.submit(misbehave.using(id="retry", retries=1, backoff=600), "retry")
    await app.client.tasks.submit([Task(id="released", name="unknown")])
    async with working(app, metrics_address=address), httpx.AsyncClient(base_url=f"http://{address}") as http:
        await until(lambda: any(one.id == "timed_out" for one in outcomes))
        await handles[3].cancel()
        for handle in handles:
            with suppress(TaskFailed, TaskCancelled):
                await handle.result(60)
        await until(lambda: len({one.id for one in outcomes}) == 9)
        metrics = (await http.get("/metrics")).text
        assert (await http.get("/livez")).text == "ok\n"
        assert (await http.head("/livez")).status_code == 200
        with pytest.raises(InvalidOption, match="already in use"):
            await Worker(app, metrics_address=address).run()
    assert all(one.kind == one.id.partition("/")[0] for one in outcomes), outcomes
    by_id = {one.id: one for one in outcomes}
    failed = {"raised", "raised/last retry", "refused", "timed_out", "crashed"}
    assert {one.id for one in outcomes if one.is_failure} == failed
    assert {one.id for one in outcomes if one.state == "failed"} == failed
    assert isinstance(by_id["raised"].exception, ValueError)
    assert 'kvstore_worker_attempts_total{name="killed",outcome="crashed",queue="default"} 1.0' in metrics
    assert 'kvstore_worker_attempts_total{name="",outcome="released",queue="default"}' in metrics
    assert 'kvstore_worker_attempt_seconds_count{name="killed",queue="default"} 1.0' in metrics


async def test_probe_fails_while_the_event_loop_is_blocked(
    member: RunningMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.tasks.worker.metrics.LOOP_SECONDS", 0.01)
    async with working(app, metrics_address=(address := f"127.0.0.1:{free_ports(1)[0]}")):
        await (await app.submit(where)).result(60)
        response = httpx.get(f"http://{address}/livez")  # this call blocks the loop
    assert (response.status_code, response.text) == (503, "the event loop is blocked\n")


async def test_counters_start_at_zero(member: RunningMember) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    async with working(app, metrics_address=address), httpx.AsyncClient() as http:
        await (await app.submit(where)).result(60)
        metrics = (await http.get(f"http://{address}/metrics")).text
    assert 'kvstore_worker_attempts_total{name="killed",outcome="crashed",queue="default"} 0.0' in metrics


def test_error_type_has_the_module_of_the_exception(spans: InMemorySpanExporter) -> None:
    error = subprocess.SubprocessError()
    with request() as span:
        tracing.set_error(span, error)
    with suppress(subprocess.SubprocessError), tracing.step("charge", 1):
        raise error
    types = [(span.attributes or {}).get("error.type") for span in spans.get_finished_spans()]
    assert types == ["subprocess.SubprocessError"] * 2


async def test_each_attempt_starts_a_sentry_trace(
    member: RunningMember, outcomes: list[AttemptOutcome], monkeypatch: pytest.MonkeyPatch
) -> None:
    sentry_trace: ContextVar[object] = ContextVar("sentry_trace", default=None)
    sentry = mock.Mock()
    sentry.Scope.get_isolation_scope().set_new_propagation_context = lambda: sentry_trace.set(object())
    monkeypatch.setitem(sys.modules, "sentry_sdk", sentry)
    traces = []
    app.on_outcome(lambda _: traces.append(sentry_trace.get()))

    await app.submit(where)
    await app.submit(misbehave, "raised")
    await app.submit(killed)
    async with working(app):
        await until(lambda: len(traces) == 3)
    assert len(set(traces) - {None}) == 3
