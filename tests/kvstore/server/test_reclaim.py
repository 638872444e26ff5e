"""With default settings, a member frees space by itself instead of reaching its quota."""

from pathlib import Path

import pytest

from kvstore.cli import etcd
from kvstore.client import Client
from kvstore.client.errors import NoSpace, NotFound
from kvstore.embedded import Member
from kvstore.pb.tasks_pb2 import Task
from kvstore.server.maintenance import reclaim
from tests.support.waiting import until

QUOTA = 1_000_000


async def test_messages_never_fill_the_quota_but_keys_do() -> None:
    with Member(quota_backend_bytes=QUOTA) as member:
        async with Client(member.address) as client, client.consume("mail", topic="orders") as consumer:
            messages = aiter(consumer)
            for number in range(60):
                await client.publish("orders", b"%d" % number + b"x" * 200_000)
                message = await anext(messages)
                assert message.value.startswith(b"%dx" % number)
                await consumer.done(message)
            with pytest.raises(NoSpace):  # noqa: PT012
                for number in range(6):
                    await client.put(f"key {number}", b"x" * 200_000)


async def test_only_successful_tasks_with_the_default_retention_are_deleted_early(monkeypatch) -> None:
    monkeypatch.setattr(reclaim, "TASK_AGE_MS_MIN", 0)
    monkeypatch.setattr(reclaim, "SCAN_SECONDS", 0)

    async def finish(task: Task) -> None:
        await client.tasks.submit([task])
        attempt = await anext(attempts)
        if task.id == "dead":
            await client.tasks.fail(task.id, attempt.token, is_final=True)
        else:
            await client.tasks.complete(task.id, attempt.token)

    async def has_room() -> bool:
        return (await client.status()).db_size_in_use < 0.8 * QUOTA

    with Member(quota_backend_bytes=QUOTA) as member:
        async with Client(member.address) as client, client.session(60) as session:
            stream = client.tasks.work(session.lease, ["default"], 1)
            attempts = (one async for response in stream for one in response.attempts)
            await client.tasks.submit([Task(id="delayed", delay_ms=3_600_000)])
            await finish(Task(id="dead", keep_ms=0))
            await finish(Task(id="kept", keep_ms=3_600_000))
            for number in range(60):
                await finish(Task(id=str(number), payload=b"x" * 50_000))
                await until(has_room, "space for the next task")
            states = [(await client.tasks.get(id_)).state for id_ in ("delayed", "dead", "kept")]
            assert states == ["delayed", "failed", "done"]
            with pytest.raises(NotFound):
                await client.tasks.get("0")
            await attempts.aclose()


def test_the_etcd_command_keeps_the_default_of_etcd(tmp_path: Path) -> None:
    assert not etcd.settings([f"--data-dir={tmp_path}"], {}).auto_compaction_at_quota


async def test_the_results_that_a_group_needs_do_not_keep_other_tasks_from_being_deleted(monkeypatch) -> None:
    monkeypatch.setattr(reclaim, "TASK_AGE_MS_MIN", 0)
    monkeypatch.setattr(reclaim, "SCAN_SECONDS", 0)
    monkeypatch.setattr(reclaim, "TIMERS_MAX", 2)

    async def finish(count: int) -> None:
        for _ in range(count):
            attempt = await anext(attempts)
            await client.tasks.complete(attempt.task.id, attempt.token)

    async def has_room() -> bool:
        return (await client.status()).db_size_in_use < 0.8 * QUOTA

    with Member(quota_backend_bytes=QUOTA) as member:
        async with Client(member.address) as client, client.session(60) as session:
            stream = client.tasks.work(session.lease, ["default"], 1)
            attempts = (one async for response in stream for one in response.attempts)
            await client.tasks.submit_group([Task(id=f"m{one}") for one in range(4)], Task(queue="no worker"))
            await finish(4)
            for _ in range(30):
                await client.tasks.submit([Task(payload=b"x" * 50_000)])
                await finish(1)
                await until(has_room, "space for the next task")
            assert (await client.tasks.get("m0")).state == "done"
            await attempts.aclose()
