"""With default settings, a member frees space by itself instead of reaching its quota."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvstore.cli import etcd
from kvstore.client import Client
from kvstore.client.errors import NoSpace
from kvstore.embedded import Member
from kvstore.pb.rpc_pb2 import AlarmRequest, AlarmType
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.space import task_pruning
from kvstore.queues.space.topic_keys import TopicKeys
from kvstore.store.state.mvcc.history.horizon import Horizon
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

QUOTA = 1_000_000


@pytest.mark.slow
async def test_published_messages_never_exhaust_the_quota_but_ordinary_keys_do() -> None:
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
    monkeypatch.setattr(task_pruning, "TASK_AGE_MS_MIN", 0)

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
            oldest = await client.tasks.get("0")
            assert (oldest.state, oldest.is_pruned, oldest.payload) == ("done", True, b"")
            assert (await client.tasks.submit([Task(id="0")])).duplicates == ("0",)
            await attempts.aclose()


def test_etcd_command_disables_compaction_at_the_quota_by_default(tmp_path: Path) -> None:
    assert not etcd.settings([f"--data-dir={tmp_path}"], {}).auto_compaction_at_quota


async def test_task_results_retained_for_a_group_do_not_block_deletion_of_other_tasks(monkeypatch) -> None:
    monkeypatch.setattr(task_pruning, "TASK_AGE_MS_MIN", 0)
    monkeypatch.setattr(task_pruning, "TASKS_MAX", 2)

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
            await client.tasks.submit_group(
                [Task(id=f"m{one}", payload=bytes(1000)) for one in range(4)], Task(queue="no worker")
            )
            await finish(4)
            for _ in range(30):
                await client.tasks.submit([Task(payload=b"x" * 50_000)])
                await finish(1)
                await until(has_room, "space for the next task")
            assert (await client.tasks.get("m0")).state == "done"
            await attempts.aclose()


async def has_no_alarm(client: Client) -> bool:
    return not (await client.alarms()).alarms


async def publish_orders(client: Client, count: int) -> None:
    async def has_room() -> bool:
        return (await client.status()).db_size_in_use < 0.8 * QUOTA

    for number in range(count):
        await client.publish("orders", b"x" * 50_000, key=f"{count - number:03}", id=str(number))
        await until(has_room, "space for the next message")


@pytest.mark.slow
@pytest.mark.parametrize("has_auth", [False, True])
async def test_oldest_topic_keys_are_deleted_without_affecting_subscriptions(has_auth: bool) -> None:
    with Member(quota_backend_bytes=QUOTA) as member:
        if has_auth:
            async with Client(member.address) as client:
                await client.auth.user_add("root", "secret")
                await client.auth.user_grant_role("root", "root")
                await client.auth.enable()
        async with Client(member.address, **({"user": "root", "password": "secret"} if has_auth else {})) as client:
            await client.put("ordinary", "old")
            async with client.subscribe("view", topic="orders"):
                await publish_orders(client, 40)
            left = [int(kv.key[-3:]) for kv in (await client.get("kvstore/topics/orders/", prefix=True)).kvs]
            assert 5 < len(left) < 16
            assert left == list(range(1, len(left) + 1))
            assert len((await client.get("kvstore/topics/orders:ids/", prefix=True)).kvs) == 40
            assert (await client.get("ordinary")).value == b"old"
            assert [one.waiting for one in await client.tasks.subscriptions()] == [40]
            await client.delete("kvstore/topics/orders/001")
            async with client.subscribe("view") as view, client.consume("mail", topic="orders") as mail:
                changes = aiter(view)
                messages = aiter(mail)
                for number in range(40, 0, -1):
                    change = await anext(changes)
                    message = await anext(messages)
                    assert (change.event.kv.key[-3:], len(change.event.kv.value)) == (b"%03d" % number, 50_000)
                    assert len(message.value) == 50_000
                    await mail.done(message)
                deletion = (await anext(changes)).event
                assert (deletion.type, deletion.kv.key) == ("DELETE", b"kvstore/topics/orders/001")


async def test_reclaimed_topic_keys_do_not_block_pruning_or_cause_a_gap(tmp_path: Path) -> None:
    async with RunningMember(tmp_path) as member, Client(member.url) as client:
        server: Any = member.server
        for key in ("old", "changed"):
            await client.publish("orders", "first", key=key)
        keys = TopicKeys(server.replica)
        size = await keys.measure()
        await client.publish("orders", "second", key="changed")
        await client.set_subscription("view", topic="orders", only_new=True, ordered=True)
        await keys.delete_oldest(size)
        assert [kv.value for kv in (await client.get("kvstore/topics/", prefix=True)).kvs] == [b"second"]
        due = Horizon.of([(b"", (await client.put("later", "")).header.revision)])
        assert await server.history.holds.limit_pruning(due, 1000) == due
        await server.history.holds.limit_pruning(due, 0)
        assert [source.gaps for source in server.tasks.ledger.subscriptions.values()] == [0]


async def test_nospace_alarm_after_a_burst_is_disarmed_without_further_writes(monkeypatch) -> None:
    with Member(quota_backend_bytes=QUOTA) as member:
        async with Client(member.address) as client, client.session(60) as session:
            stream = client.tasks.work(session.lease, ["default"], 1)
            attempts = (one async for response in stream for one in response.attempts)
            with pytest.raises(NoSpace):  # noqa: PT012
                for _ in range(20):
                    await client.tasks.submit([Task(payload=b"x" * 100_000)])
                    attempt = await anext(attempts)
                    await client.tasks.complete(attempt.task.id, attempt.token)
            assert await has_no_alarm(client)
            with pytest.raises(NoSpace):
                await client.put("key", bytes(300_000))
            assert not await has_no_alarm(client)
            monkeypatch.setattr(task_pruning, "TASK_AGE_MS_MIN", 0)
            await until(lambda: has_no_alarm(client), "the alarm to be disarmed")
            await client.tasks.submit([Task(payload=b"x" * 100_000)])
            await attempts.aclose()


async def test_deleting_keys_disarms_an_automatic_nospace_alarm_but_not_a_manual_one() -> None:
    with Member(quota_backend_bytes=QUOTA) as member:
        async with Client(member.address) as client:
            with pytest.raises(NoSpace):  # noqa: PT012
                for number in range(11):
                    await client.put(f"key {number}", b"x" * 95_000)
            # 76 % of the quota stays in use, so recent revisions must be compacted too
            await client.delete("key 0", "key 2")
            await until(lambda: has_no_alarm(client), "the alarm to be disarmed")
            request = AlarmRequest(
                action=AlarmRequest.ACTIVATE, memberID=(await client.status()).leader, alarm=AlarmType.NOSPACE
            )
            await client._calls.mutate(lambda e: e.maintenance.Alarm, request, None)
            await client.delete("key", prefix=True)
            await client.compact((await client.get("key")).header.revision)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.6):
                    await until(lambda: has_no_alarm(client))
