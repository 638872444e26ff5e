"""Task ids, zero values and limits are honoured exactly as given."""

import asyncio
import math
from collections.abc import AsyncIterator
from pathlib import Path
from uuid import uuid4

import pytest

from kvstore.client import Client
from kvstore.client.durations import InvalidOption
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.services.tasks import service as task_service
from kvstore.tasks import App, TaskFailed, Worker, current
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until


@pytest.fixture
async def member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RunningMember]:
    monkeypatch.setattr(task_service, "TICK_SECONDS", 0.01)
    async with RunningMember(tmp_path / "state") as member:
        yield member


async def test_the_tasks_of_a_group_keep_their_ids_and_their_order(member: RunningMember) -> None:
    async with App(member.url) as app, working(app):
        same = app.task(name="same")(lambda number: number)
        last = app.task(name="last")(lambda title, end: [title, *current().results, end])
        ids = {0: "z", 2: uuid4().hex, 3: "a"}
        tasks = [(same.using(id=ids[number]) if number in ids else same).task(number) for number in range(5)]
        assert await (await app.submit_group(tasks, last, "all", end=".")).result(20) == ["all", 0, 1, 2, 3, 4, "."]
        assert [await app.handle(id_).result(20) for id_ in ids.values()] == list(ids)
        with pytest.raises(InvalidOption, match="same id"):
            await app.submit_group([same.using(id="twice").task(1)] * 2, last, "", "")


def test_zero_option_is_not_replaced_by_the_default() -> None:
    function = App().task(name="any", backoff=2)(print)
    task = function.using(backoff=0, keep=0).task()
    assert (task.backoff_ms, task.backoff_max_ms, task.keep_ms) == (1, 1, 1)
    assert function.using(backoff_max=0).task().backoff_max_ms == 1


@pytest.mark.parametrize("limit", ["rate", "concurrency", "key_concurrency"])
async def test_a_worker_does_not_prefetch_while_a_queue_has_a_limit(member: RunningMember, limit: str) -> None:
    go = asyncio.Event()
    ledger = member.server.tasks.ledger
    async with App(member.url) as app:
        wait = app.task(name="wait")(go.wait)
        await app.client.tasks.set_queue("default", **{limit: 1000})
        await app.client.tasks.submit([wait.task() for _ in range(5)])
        async with working(app, concurrency=1, prefetch=3):
            await until(lambda: ledger.running)
            assert len(ledger.running) == 1
            await app.client.tasks.set_queue("default", **{limit: 0})
            await until(lambda: len(ledger.running) == 4)
            await app.client.tasks.set_queue("default", **{limit: 1000})
            await until(lambda: [worker.row.capacity for worker in ledger.workers.values()] == [1])


async def test_stored_error_text_counts_towards_the_quota_until_it_is_cleared(member: RunningMember) -> None:
    totals = member.server.tasks.ledger.totals
    async with Client(member.url) as client, client.session() as session:
        await client.tasks.submit([Task(id="t")])
        before = totals.bytes
        stream = aiter(client.tasks.work(session.lease, ["default"], 1))

        async def token() -> int:
            while not (attempts := (await anext(stream)).attempts):
                pass
            return attempts[0].token

        await client.tasks.fail("t", await token(), "é" * 1000, delay=0)
        assert totals.bytes == before + 2000
        await client.tasks.fail("t", await token(), "x" * 500, is_final=True)
        assert totals.bytes == before + 500
        await client.tasks.retry("t")
        await client.tasks.fail("t", await token(), "x" * 100, is_released=True, delay=0)
        assert totals.bytes == before + 100
        await client.tasks.complete("t", await token())
        assert totals.bytes == before


async def test_queues_option_accepts_a_string_and_the_state_named_dead_finds_dead_letters(
    member: RunningMember,
) -> None:
    async with App(member.url) as app, working(app, queues="images", ttl=2.5):
        fail = app.task(name="fail", queue="images", retries=math.inf)(lambda: 1 / 0)
        handle = await app.submit(fail.using(retries=0))
        with pytest.raises(TaskFailed):
            await handle.result(20)
        assert [one.id for one in (await app.client.tasks.find(state="dead"))[0]] == [handle.id]
        with pytest.raises(InvalidOption, match="concurrency"):
            Worker(app, concurrency=0)
