"""A misbehaving task harms only its own attempt, and only a task's own failures use up its retries."""

import asyncio
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvstore.client import Client, txn
from kvstore.client.errors import NotConnected
from kvstore.embedded import Member
from kvstore.errors import NO_LEADER
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks import App, Handle, NonRetryable, Retry, TaskFailed, current
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.worker import task_log
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until


class Unprintable(Exception):
    def __str__(self) -> str:
        raise SystemExit


class Unformattable(Exception):
    @property
    def __notes__(self) -> list[str]:  # type: ignore[override]
        raise KeyboardInterrupt


ERRORS: list[tuple[BaseException, str]] = [
    (SystemExit(0), "SystemExit: 0"),
    (KeyboardInterrupt(), "KeyboardInterrupt"),
    (GeneratorExit(), "GeneratorExit"),
    (StopIteration(), "StopIteration"),
    (asyncio.CancelledError(), "CancelledError"),
    (BaseExceptionGroup("several", [SystemExit(), ValueError("inner")]), "ValueError: inner"),
    (Unprintable(), "Unprintable"),
    (Unformattable(), "Unformattable"),
    (ValueError("a\udc80\0b"), r"ValueError: a\udc80\x00b"),
    (ValueError("first" + "x" * 10_000_000), "ValueError: first"),
]


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "state") as member:
        yield member


@pytest.fixture
async def app(member: RunningMember) -> AsyncIterator[App]:
    async with App(member.url) as app:
        app.task(name="ping")(lambda: "pong")
        yield app


async def error_of(handle: Handle[Any]) -> str:
    with pytest.raises(TaskFailed) as raised:
        await handle.result(20)
    return str(raised.value)


async def reaches(handle: Handle[Any], state: str) -> None:
    async def has_state() -> bool:
        return (await handle.info()).state == state

    await until(has_state, state)


async def ping(app: App) -> None:
    assert await (await app.submit(app.functions["ping"])).result(20) == "pong"


@pytest.mark.slow
async def test_any_exception_fails_only_its_attempt(app: App) -> None:
    @app.task(retries=0)
    def in_thread(index: int) -> None:
        raise ERRORS[index][0]

    @app.task(retries=0)
    async def on_loop(index: int) -> None:
        raise ERRORS[index][0]

    async with working(app, concurrency=1):
        for function in (in_thread, on_loop):
            for index, (_, text) in enumerate(ERRORS):
                assert text in await error_of(await app.submit(function, index))
        await ping(app)


@pytest.fixture
def whole_member() -> Iterator[Member]:
    """An embedded member that, unlike the `member` fixture, limits the size of requests."""
    with Member() as member:
        yield member


async def test_a_completion_that_cannot_be_sent_fails_the_attempt(whole_member: Member) -> None:
    app = App(whole_member.address)

    @app.task(retries=0)
    def spoil(how: str) -> object:
        if how == "write":
            current().put("key", b"x" * 3_000_000)
        elif how == "condition":
            current().when("nonsense")  # type: ignore[arg-type]
        elif how == "task":
            current().tasks.append("nonsense")  # type: ignore[arg-type]
        return {"result": "x" * 1_700_000, "huge": "x" * 20_000_000}.get(how)

    async with app, working(app):
        assert "RequestTooLarge" in await error_of(await app.submit(spoil, "write"))
        for how in ("result", "huge"):
            assert "rejected the task's completion" in await error_of(await app.submit(spoil, how))
        for how in ("condition", "task"):
            assert "Error" in await error_of(await app.submit(spoil, how))


async def test_unstoppable_functions_are_abandoned_up_to_a_limit(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.tasks.worker.runner.CANCEL_SECONDS", 0.01)
    monkeypatch.setattr("kvstore.tasks.worker.HEARTBEAT_SECONDS", 0.02)
    monkeypatch.setattr("kvstore.tasks.worker.ABANDONED_MAX", 3)
    released = threading.Event()
    hang = app.task(name="hang", retries=0, run_timeout=0.05)(released.wait)

    @app.task(retries=0, run_timeout=0.05)
    async def stubborn() -> None:
        while not released.is_set():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)

    async with working(app, concurrency=1) as worker:
        try:
            for function in (hang, stubborn, hang):
                await ping(app)
                assert "took longer than 0.05 s" in await error_of(await app.submit(function))
            assert worker.abandoned == 3

            async def takes_nothing() -> bool:
                return (await (await app.submit(app.functions["ping"])).info()).state == "waiting" and not any(
                    queue.running for queue in await app.client.tasks.queues()
                )

            await until(takes_nothing)
        finally:
            released.set()
        await ping(app)
        await until(lambda: not worker.abandoned)


async def test_task_can_raise_to_request_or_prevent_a_retry(app: App, member: RunningMember) -> None:
    @app.task(retries=5)
    def choosy() -> None:
        raise Retry("not yet", after=600) if current().number == 1 else NonRetryable("never")

    async with working(app):
        handle = await app.submit(choosy)
        await reaches(handle, "delayed")
        assert (await handle.info()).time_ms == pytest.approx((member.server.clock + 600) * 1000, abs=1000)
        member.server.clock += 601
        assert "NonRetryable: never" in await error_of(handle)
        assert (await handle.info()).attempt == 2


async def test_unknown_task_is_delayed_until_a_worker_has_registered_it(app: App, member: RunningMember) -> None:
    async with working(app):
        handle = app.handle((await app.client.tasks.submit([Task(name="new", retries=0)])).ids[0])
        await reaches(handle, "delayed")
        assert "has no task named 'new'" in (await handle.info()).error
        app.task(name="new")(lambda: current().number)
        member.server.clock += 11
        assert await handle.result(20) == 1


async def test_transaction_conflicts_do_not_use_up_attempts(app: App, member: RunningMember) -> None:
    runs = []

    @app.task(retries=0)
    async def increment() -> None:
        runs.append(1)
        found = await app.client.get("count")
        current().when(txn.version("count").equals(found.kvs[0].version if found.kvs else 0))
        current().put("count", str(int(found.value or 0) + 1))

    async def has_ended() -> bool:
        member.server.clock += 1
        return all(one.state in ("done", "failed") for one in (await app.client.tasks.find())[0])

    await app.client.tasks.submit([increment.task() for _ in range(12)])
    async with working(app, ttl=36000):  # the clock runs far faster than the lease is renewed
        await until(has_ended)
    assert (await app.client.get("count")).value == b"12"
    assert len(runs) > 12


async def test_outage_longer_than_the_lease_and_run_timeout_uses_up_no_attempt(app: App, member: RunningMember) -> None:
    finish = asyncio.Event()

    @app.task(retries=0, run_timeout=600)
    async def patient() -> int:
        await finish.wait()
        return current().number

    async with working(app, ttl=2) as worker:
        handle = await app.submit(patient)
        await until(lambda: any(job.started_at for job in worker._jobs.values()))
        member.server.leader_id = 0
        member.server.write_error = NO_LEADER
        finish.set()
        await asyncio.sleep(2.2)  # the outage lasts longer than the lease's TTL
        member.server.clock += 601
        member.server.leases.role_changed(True, member.server.raft_term)
        member.server.leader_id = member.server.member_id
        member.server.write_error = None
        assert await handle.result(20) == 1


async def test_heartbeat_stops_an_attempt_that_the_cluster_has_already_failed(
    app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.tasks.worker.HEARTBEAT_SECONDS", 0.02)
    tokens = []

    @app.task
    async def endless() -> None:
        tokens.append(current().token)
        await asyncio.Event().wait()

    async with working(app, concurrency=1):
        handle = await app.submit(endless)
        await until(lambda: tokens)
        await app.client.tasks.fail(handle.id, tokens[0], is_final=True)  # the worker is not notified of this failure
        await ping(app)


async def test_superseded_worker_stream_gets_no_cancellations_for_its_attempts(app: App, member: RunningMember) -> None:
    await app.submit(app.functions["ping"])
    async with app.client.session() as session:
        stream = app.client.tasks.work(session.lease, ["default"], 1, reports_starts=True)
        stream.reconnects = False
        async for message in stream:
            assert not message.cancelled
            if message.attempts:
                # Pretend that the worker has registered on another stream.
                member.server.tasks.ledger.workers[session.lease].row.stream ^= 1
                stream.beat({message.attempts[0].token: ""})


async def test_tasks_suspected_of_killing_workers_run_one_at_a_time(app: App) -> None:
    inside = set()
    most = []

    @app.task
    async def suspect() -> None:
        inside.add(current().id)
        most.append(len(inside))
        await ping(app)  # other tasks run meanwhile
        inside.remove(current().id)

    handles = [await app.submit(suspect) for _ in range(3)]
    for _ in range(2):
        async with app.client.session() as lost:
            async for message in app.client.tasks.work(lost.lease, ["default"], 3, reports_starts=True):
                if message.attempts:
                    break
    async with working(app):
        for handle in handles:
            await handle.result(20)
    assert most == [1, 1, 1]


async def test_hooks_are_nested_and_cannot_suppress_a_task_failure(app: App) -> None:
    steps = []

    @app.around_worker
    async def pool() -> AsyncIterator[None]:
        steps.append("worker")
        yield
        steps.append("/worker")

    @app.around_task
    def swallow(function, attempt):
        steps.append((function.name, attempt is current(), threading.current_thread().name[:4]))
        try:
            yield
        except ValueError as error:
            steps.append(str(error))

    @app.around_task
    def translate(function, attempt):
        try:
            yield
        except ValueError:
            if function.name == "async":
                raise NonRetryable("translated") from None

    @app.task(name="sync", retries=0)
    def in_thread() -> None:
        raise ValueError("seen")

    @app.task(name="async")
    async def on_loop() -> None:
        raise ValueError

    app.around_process(lambda: steps.append("process"))
    async with working(app):
        assert "ValueError: seen" in await error_of(await app.submit(in_thread))
        assert "translated" in await error_of(await app.submit(on_loop))
    assert steps == ["process", "worker", ("sync", True, "task"), "seen", ("async", True, "Main"), "/worker"]


async def test_asynchronous_hook_may_replace_a_failure(app: App) -> None:
    app.functions.clear()  # all of them must be asynchronous

    @app.around_task
    async def translate(function, attempt):
        try:
            yield
        except ValueError:
            raise NonRetryable("translated") from None

    @app.task
    async def on_loop() -> None:
        raise ValueError

    async with working(app):
        assert "translated" in await error_of(await app.submit(on_loop))


async def test_a_failure_is_logged_with_its_whole_traceback(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    @app.task(retries=0)
    def chained() -> None:
        raise ExceptionGroup("many", [ValueError(f"number {number} " + "x" * 1000) for number in range(10)])

    with capture_logs() as lines:
        monkeypatch.setattr(task_log, "log", task_log.structlog.get_logger())
        async with working(app):
            assert "number 5" not in await error_of(await app.submit(chained))
    (line,) = [line for line in lines if line["event"] == "task attempt failed"]
    assert all(f"number {number}" in line["exception"] for number in range(10))


async def test_django_connections_are_cleaned_up_around_each_task(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    """The test replaces the parts of Django that the worker calls with stand-ins."""
    steps = []
    broken = SimpleNamespace(connection=object(), cursor=lambda: 1 / 0, close=lambda: steps.append("close broken"))
    database = SimpleNamespace(
        connections=SimpleNamespace(all=lambda: [broken]),
        reset_queries=lambda: None,
        close_old_connections=lambda: steps.append("close old"),
    )
    monkeypatch.setitem(sys.modules, "django.db", database)
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=SimpleNamespace(configured=True)))
    query = app.task(name="query")(lambda: steps.append("query"))
    async with working(app):
        await (await app.submit(query)).result(20)
    assert steps == ["close broken", "query", "close old"]


@pytest.mark.parametrize("run_timeout", [0, 0.5])
async def test_read_in_a_task_survives_an_outage(app: App, run_timeout: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.tasks.change.OUTAGE_SECONDS", 0.01)
    monkeypatch.setattr("kvstore.tasks.change.RETRY_SECONDS", 0.01)
    runs = []
    reads = []
    get = Client.get

    async def failing_get(client: Client, key: bytes) -> Any:
        reads.append(key)
        if len(runs) == 1 and (run_timeout or len(reads) < 3):
            raise NotConnected("cannot connect")
        return await get(client, key)

    @app.task(retries=0, run_timeout=run_timeout)
    def read() -> bool:
        runs.append(current().token)
        return current().get("key") is None

    monkeypatch.setattr(Client, "get", failing_get)
    async with working(app):
        assert await (await app.submit(read)).result(20)
    assert len(runs) == (2 if run_timeout else 1)


def test_retry_and_non_retryable_exceptions_work_inside_an_exception_group() -> None:
    final = Failure.of(ExceptionGroup("", [Retry(), ExceptionGroup("", [NonRetryable()])]))
    assert (final.is_final, final.is_requested) == (True, False)
    later = Failure.of(ExceptionGroup("", [Retry(after=1), Retry(), Retry(after=60)]))
    assert (later.is_final, later.is_requested, later.delay) == (False, True, 60)


async def test_short_heartbeat_timeout_makes_heartbeats_more_frequent(
    app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.tasks.worker.HEARTBEAT_SECONDS", 3600)
    # Disable pulses to the keeper process. After a single pulse, it would consider the worker blocked and take over the
    # worker's stream.
    monkeypatch.setattr("kvstore.tasks.processes.keeper.Keeper.pulse", lambda *_: None)

    @app.task(heartbeat_timeout=2, retries=10, backoff=0.01)  # on a busy machine, an attempt may miss its heartbeat
    async def patient() -> None:
        while True:
            current().progress("alive")
            await asyncio.sleep(0.1)

    async def has_progress() -> bool:
        return (await handle.info()).progress == "alive"

    async with working(app):
        handle = await app.submit(patient)
        await until(has_progress)


async def test_result_that_cannot_be_encoded_is_not_retried(app: App) -> None:
    @app.task
    def in_thread() -> object:
        return object()

    @app.task
    async def on_loop() -> object:
        return object()

    async with working(app):
        for function in (in_thread, on_loop):
            handle = await app.submit(function)
            assert "must be JSON-serializable" in await error_of(handle)
            assert (await handle.info()).attempt == 1


@pytest.mark.parametrize(
    ("options", "warnings"),
    [
        ({"queues": "default,t.*"}, ["a queue's name is not a pattern"]),
        ({"queues": "default,literal*"}, []),
        ({"max_tasks_per_child": 1}, ["the limits per child have no effect, because no function runs in a child"]),
        ({"max_tasks_per_child": 1, "isolated": True}, []),
    ],
)
async def test_worker_warns_of_options_without_effect(app: App, options: dict[str, Any], warnings: list[str]) -> None:
    app.task(name="starred", queue="literal*")(lambda: None)
    with capture_logs() as lines:
        async with working(app, **options):
            pass
    assert [line["event"].partition(";")[0] for line in lines if line["log_level"] == "warning"] == warnings


async def test_transient_error_of_a_lazy_result_is_retried(app: App) -> None:
    class Lazy(dict[str, int]):
        def items(self) -> Any:
            raise ConnectionError

    @app.task(backoff=600)
    def read() -> Any:
        return Lazy(rows=1)

    async def has_error() -> bool:
        return "ConnectionError" in (await handle.info()).error

    async with working(app):
        handle = await app.submit(read)
        await until(has_error)
    assert (await handle.info()).state == "delayed"
