"""Pydantic AI's agents in workflows, beyond what that library's conformance suite checks."""

import asyncio
import os
import signal
import sys
from dataclasses import dataclass, field
from datetime import datetime
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from uuid import uuid4

import pytest
from pydantic import BaseModel, Field, TypeAdapter
from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults, ModelRateLimitError, RunContext, UserError
from pydantic_ai.capabilities import AbstractCapability, HandleDeferredToolCalls, durable_operation
from pydantic_ai.exceptions import ModelHTTPError, ModelRetry, ToolFailed
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart, ToolReturnPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel as AnyToolModel
from pydantic_ai.toolsets import FunctionToolset
from structlog.testing import capture_logs

from kvstore.client import txn
from kvstore.client.logs import log_once
from kvstore.contrib.pydantic_ai import KvstoreDurability
from kvstore.embedded import Member
from kvstore.tasks import App, TaskCancelled, TaskFailed, Worker, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows.testing import InlineRun
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until

pytestmark = pytest.mark.slow  # importing Pydantic AI takes seconds

ROOT = Path(__file__).parents[3]
SECONDS = 60


@pytest.fixture(scope="module")
def member():
    with Member() as running:
        yield running


@pytest.fixture
async def app(member, request):
    async with App(member.address, task_defaults={"queue": request.node.originalname}) as made:
        yield made


def agent_of(*turns, requests=None, tools=(), capabilities=(), steps=None, **options):
    """Return an agent whose model makes each turn's tool calls, and then responds with all their results."""

    async def respond(messages, _info):
        turn = sum(isinstance(one, ModelResponse) for one in messages)
        if requests is not None:
            requests.append(turn)
        if turn < len(turns):
            return ModelResponse([ToolCallPart(name, args) for name, args in turns[turn]])
        results = [part.content for one in messages for part in one.parts if isinstance(part, ToolReturnPart)]
        return ModelResponse([TextPart(" ".join(map(str, results)))])

    durability = KvstoreDurability(steps=steps or {"retries": 0})
    options = {"model": FunctionModel(respond), "name": "clerk", **options}
    return Agent(tools=tools, capabilities=[*capabilities, durability], **options)


async def waiting(handle, name):
    async def check():
        info = await handle.info()
        assert info.state not in ("failed", "done"), info.error
        return info.state == "delayed" and name in info.progress

    await until(check)


async def replayed(app, function):
    """Call a function in a workflow, and once more in a replay of that run. Return both results."""
    results = []

    @app.workflow(name="replayed")
    async def workflow():
        results.append(await function(bool(results)))
        await wf.wait_for("again")

    async with working(app):
        handle = await app.submit(workflow)
        await waiting(handle, "again")
        await handle.signal("again")
        await handle.result(SECONDS)
    return results[0], results[-1]


def payments(app, requests, *, is_killed):
    def pay(to: str) -> str:
        current().increment(f"paid/{to}")
        if is_killed and to == "bob":
            os.kill(os.getpid(), signal.SIGKILL)
        return to

    agent = agent_of([("pay", {"to": "ann"})], [("pay", {"to": "bob"})], requests=requests, tools=[pay])

    @app.workflow(name="payments", queue="payments")
    async def workflow() -> str:
        return (await agent.run("Pay both")).output

    return workflow


async def work_until_killed(address):
    async with App(address) as app:
        payments(app, [], is_killed=True)
        await Worker(app).run()


async def test_killed_agent_resumes_without_repeating_requests_or_writes(app, member):
    requests = []
    handle = await app.submit(payments(app, requests, is_killed=False))
    worker = await asyncio.create_subprocess_exec(sys.executable, "-m", __name__, member.address, cwd=ROOT)
    try:
        assert await asyncio.wait_for(worker.wait(), SECONDS) == -signal.SIGKILL
    finally:
        if worker.returncode is None:
            worker.kill()
    assert (await app.client.get("paid/bob")).value is None
    async with working(app):
        assert await handle.result(SECONDS) == "ann bob"
    assert requests == [2]
    assert [(await app.client.get(f"paid/{to}")).value for to in ("ann", "bob")] == [b"1", b"1"]


@pytest.mark.parametrize("is_approved", [True, False])
async def test_tool_waits_for_approval_without_a_worker(app, is_approved):
    requests = []
    key = f"refunds/{is_approved}"
    agent = agent_of([("refund", {})], requests=requests, output_type=[str, DeferredToolRequests])

    @agent.tool_plain(requires_approval=True)
    async def refund() -> str:
        current().increment(key)
        return "refunded"

    @app.workflow
    async def support() -> str:
        result = await agent.run("Refund my order")
        approved = await wf.wait_for("approved", bool)
        answers = DeferredToolResults(approvals={call.tool_call_id: approved for call in result.output.approvals})
        result = await agent.run(message_history=result.all_messages(), deferred_tool_results=answers)
        await wf.wait_for("closed")
        return result.output

    handle = await app.submit(support)
    async with working(app):
        await waiting(handle, "approved")
    assert (await app.client.get(key)).value is None
    await handle.signal("approved", is_approved)
    async with working(app):
        await waiting(handle, "closed")
        await handle.signal("closed")
        assert await handle.result(SECONDS) == ("refunded" if is_approved else "The tool call was denied.")
    assert requests == [0, 1]
    assert (await app.client.get(key)).value == (b"1" if is_approved else None)


async def test_run_is_suspended_while_a_handler_inside_the_agent_waits(app):
    requests = []

    async def approve(_ctx, deferred):
        return deferred.build_results(approve_all=await wf.wait_for("approved", bool))

    agent = agent_of([("refund", {})], requests=requests, capabilities=[HandleDeferredToolCalls(approve)])
    agent.tool_plain(name="refund", requires_approval=True)(lambda: "refunded")

    @app.workflow
    async def support() -> str:
        return (await agent.run("Refund my order")).output

    async with working(app):
        handle = await app.submit(support)
        await waiting(handle, "approved")
        await handle.signal("approved", True)
        assert await handle.result(SECONDS) == "refunded"
    assert requests == [0, 1]


async def test_run_is_suspended_between_polls_of_a_background_response(app):
    cancelled = []

    class Background(FunctionModel):
        def continuation_delay(self, response):
            return 3600

        async def cancel_suspended_response(self, response):
            cancelled.append(response)

    async def respond(_messages, _info):
        return ModelResponse([], state="suspended", provider_response_id="job")

    agent = agent_of(model=Background(respond))

    @app.workflow
    async def research():
        await agent.run("Think")

    async with working(app):
        await waiting(await app.submit(research), "model poll")
    assert not cancelled


class Note(BaseModel):
    text: str
    at: datetime = Field(default_factory=datetime.now)


@dataclass
class Account:
    name: str
    connection: object = field(default_factory=object)


async def test_timestamps_run_ids_and_instructions_do_not_make_a_unit_run_again(app):
    calls = []

    class Audit(AbstractCapability):
        id = "audit"

        @durable_operation("save")
        async def save(self, run_id: str, messages: list) -> None:
            calls.append("save")

        async def after_run(self, ctx, *, result):
            await self.save(ctx.run_id, result.all_messages())
            return result

    async def write(ctx: RunContext[Account], note: Note) -> str:
        calls.append("write")
        return note.text

    agent = agent_of([("write", {"text": "hi"})], requests=calls, tools=[write], capabilities=[Audit()])
    agent.instructions(lambda: f"It is {datetime.now()}")
    agent.system_prompt(lambda: f"Request {uuid4()}")

    async def chat(_is_replay):
        first = await agent.run("Write", deps=Account("ann"), run_id=str(uuid4()))
        second = await agent.run("Again", deps=Account("ann"), message_history=first.all_messages())
        return second.output, second.run_id

    first, second = await replayed(app, chat)
    assert first == second
    assert calls == [0, "write", 1, "save", 2, "save"]


async def test_event_handler_sees_each_event_once(app):
    events = []

    async def handle(_ctx, stream):
        events.extend([event.event_kind async for event in stream])

    durability = KvstoreDurability(event_stream_handler=handle)
    agent = Agent(AnyToolModel(), name="clerk", capabilities=[durability])
    agent.tool_plain(name="ping")(lambda: "pong")

    async def run(_is_replay):
        await agent.run("Ping")
        return list(events)

    first, second = await replayed(app, run)
    assert first == second
    assert first.count("function_tool_result") == 1


async def test_streamed_run_is_replayed(app):
    calls = []
    agent = agent_of(model=AnyToolModel())
    agent.tool_plain(name="ping")(lambda: calls.append("ping"))

    async def run(_is_replay):
        async with agent.run_stream("Ping") as stream:
            return await stream.get_output()

    assert await replayed(app, run) == ('{"ping":null}',) * 2
    assert calls == ["ping"]


async def test_equal_concurrent_tool_calls_keep_their_results_in_another_order(app):
    numbers = count()
    passed = []

    class Reorder(AbstractCapability):
        is_reversed = False

        async def before_tool_execute(self, ctx, *, call, tool_def, args):
            ids = [one.tool_call_id for one in ctx.messages[-1].tool_calls]
            while call.tool_call_id != ids[-1 if Reorder.is_reversed else 0] and not passed:
                await asyncio.sleep(0)
            passed.append(call)
            return args

    async def draw() -> int:
        return next(numbers)

    agent = agent_of([("draw", {})] * 2, tools=[draw], capabilities=[Reorder()])

    async def run(is_replay):
        Reorder.is_reversed = is_replay
        passed.clear()
        return [part.content for part in (await agent.run("Draw")).all_messages()[2].parts]

    assert await replayed(app, run) == ([0, 1], [0, 1])


@pytest.mark.parametrize("differs", ["prompt", "deps"])
async def test_new_code_that_adds_an_agent_run_to_the_past_goes_astray(app, differs):
    calls = []

    async def greet(ctx: RunContext[Account]) -> str:
        calls.append(name := ctx.prompt if differs == "prompt" else ctx.deps.name)
        return name

    agent = agent_of([("greet", {})], tools=[greet])

    async def run(is_deployed):
        names = ["new", "bob", "ann"] if is_deployed else ["ann", "bob"]
        runs = [agent.run(name) if differs == "prompt" else agent.run("Greet", deps=Account(name)) for name in names]
        return [result.output for result in await asyncio.gather(*runs)]

    with pytest.raises(TaskFailed, match="astray"):
        await replayed(app, run)
    assert sorted(calls) == ["ann", "bob"]


async def test_another_model_in_place_of_a_recorded_request_stops_the_run(app):
    async def echo(text: str) -> str:
        return text

    def model(text):
        async def respond(messages, _info):
            call = ToolCallPart("echo", {"text": text}, "call_0")
            return ModelResponse([TextPart(messages[-1].parts[0].content) if messages[1:] else call])

        return FunctionModel(respond)

    durability = KvstoreDurability(models={"new": model("new")})
    agent = Agent(model("old"), name="clerk", tools=[echo], capabilities=[durability])

    async def run(is_deployed):
        return (await agent.run("Echo", model="new" if is_deployed else None)).output

    with pytest.raises(TaskFailed, match=r"astray at .* the step clerk__model.request.new, but"):
        await replayed(app, run)


@pytest.mark.parametrize(("kind", "arguments", "tries"), [(ModelHTTPError, (503, "m"), 3), (UserError, ("wrong",), 1)])
async def test_only_transient_errors_are_retried_and_all_keep_their_class(app, kind, arguments, tries):
    numbers = []

    async def fail(_messages, _info):
        numbers.append(current().number)
        raise kind(*arguments)

    agent = agent_of(model=FunctionModel(fail), steps={"retries": 2, "backoff": 0})

    async def run(_is_replay):
        with pytest.raises(kind) as raised:
            await agent.run("Fail")
        return str(raised.value)

    assert await replayed(app, run) == (str(kind(*arguments)),) * 2
    assert numbers == list(range(1, tries + 1))


@pytest.mark.parametrize(("header", "seconds"), [("30", 30), ("9999", 600)])
def test_retry_waits_as_long_as_the_provider_asks_and_the_error_keeps_its_classes(header, seconds):
    async def refuse(_messages, _info):
        raise ModelHTTPError.for_category(
            ModelRateLimitError, status_code=429, model_name="m", headers={"retry-after": header}
        )

    agent = agent_of(model=FunctionModel(refuse), steps={"retries": 1})

    async def chat():
        with pytest.raises(ModelRateLimitError) as raised:
            await agent.run("Hi")
        return isinstance(raised.value, ModelHTTPError) and raised.value.status_code

    test = InlineRun(crash=True)
    assert (test.run(App().workflow(chat)), test.elapsed) == (429, seconds)


async def test_work_that_cannot_be_recorded_is_refused(app):
    calls = []

    async def connect():
        calls.append("connect")
        return object()

    agent = agent_of([("connect", {})], tools=[connect], steps={"retries": 2})

    async def run(_is_replay):
        with pytest.raises(UserError, match="must be JSON data"):
            await agent.run("Connect")
        with pytest.raises(UserError, match="runtime"):
            await agent.run("Late", toolsets=[FunctionToolset([connect], id="late").prefixed("late")])

    await replayed(app, run)
    assert calls == ["connect"]


async def test_cancelled_run_stops_its_agent_and_compensates(app):
    requests = []

    async def book() -> str:
        await app.handle(current().id).cancel()
        return "booked"

    agent = agent_of([("book", {})], requests=requests, tools=[book])

    def undo():
        current().put("booking", "undone")

    @app.workflow
    async def trip():
        try:
            await agent.run("Book")
        except asyncio.CancelledError:
            await wf.step(undo)
            raise

    async with working(app):
        with pytest.raises(TaskCancelled):
            await (await app.submit(trip)).result(SECONDS)
    assert (requests, (await app.client.get("booking")).value) == ([0], b"undone")


async def test_agent_works_as_usual_outside_a_workflow():
    async def ping() -> str:
        return "pong"

    assert (await agent_of([("ping", {})], tools=[ping]).run("Ping")).output == "pong"


if __name__ == "__main__":
    asyncio.run(work_until_killed(*sys.argv[1:]))


@pytest.mark.parametrize("changes", [False, True])
@pytest.mark.parametrize("kind", ["data", "object", "connection"])
async def test_tool_that_changes_deps_is_reported(kind, changes):
    log_once.cache_clear()
    seen = []
    deps = {"data": seen, "object": SimpleNamespace(seen=seen), "connection": SimpleNamespace(seen=seen, close=bool)}

    def note() -> int:
        seen.extend(["seen"] * changes)
        return 1

    agent = agent_of([("note", {})], tools=[note])

    @App().workflow(name="noting")
    async def noting():
        await agent.run("go", deps=deps[kind])

    with capture_logs() as lines:
        await InlineRun().arun(noting)
    assert any("changed deps" in line["event"] for line in lines) == (changes and kind != "connection")


@pytest.mark.parametrize("error", [ModelRetry("too many"), ToolFailed("too many"), "invalid"])
async def test_tool_that_fails_towards_the_model_commits_nothing(app, error):
    @app.task
    def notify(amount: int) -> None:
        current().increment("notified", amount)

    def reserve(amount: int) -> None:
        current().increment("reserved", amount)
        current().submit(notify, amount)
        if amount > 1:
            current().when(txn.value("missing").equals("1"))
            raise TypeAdapter(int).validate_python(error) if error == "invalid" else error

    agent = agent_of([("reserve", {"amount": 2})], [("reserve", {"amount": 1})], tools=[reserve])

    @app.workflow
    async def order():
        await agent.run("go")

    await (test := InlineRun()).arun(order)
    assert test.keys == {"reserved": b"1", "notified": b"1"}
