"""When space is short, the largest tenant gives up results. At level 7, a quota also holds back work under way."""

import pytest

from kvstore.client import Client
from kvstore.embedded import Member
from kvstore.pb.tasks_pb2 import Task
from kvstore.server.space import task_pruning
from kvstore.server.space.task_cuts import cut_largest_first
from tests.kvstore.services.member import RunningMember
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("needed", "expected"),
    [(-5, {}), (0, {}), (30, {"a": 30}), (80, {"a": 70, "b": 10}), (1000, {"a": 100, "b": 40, "c": 5})],
)
def test_the_largest_tenants_are_cut_down_to_a_common_size(needed, expected):
    assert cut_largest_first({"a": 100, "b": 40, "c": 5}, needed) == expected


async def test_a_full_store_prunes_the_largest_tenant_and_remembers_its_ids(monkeypatch):
    monkeypatch.setattr(task_pruning, "TASK_AGE_MS_MIN", 0)

    async def finish(id_, queue, size):
        await client.tasks.submit([Task(id=id_, queue=queue)])
        await client.tasks.complete(id_, (await anext(attempts)).token, bytes(size))

    async def has_room():
        return (await client.status()).db_size_in_use < 800_000

    with Member(quota_backend_bytes=1_000_000) as member:
        async with Client(member.address) as client, client.session(600) as session:
            await client.set_prefix_quota("kvstore/tasks/b.")
            queues = [f"b.{number}" for number in range(20)]  # each is smaller than a's queue, but they are one tenant
            stream = client.tasks.work(session.lease, ["a", *queues], 1)
            attempts = (one async for response in stream for one in response.attempts)
            await finish("order", "a", 100_000)
            for queue in queues:
                await finish(queue, queue, 50_000)
                await until(has_room)
            assert len((await client.tasks.get("order")).result) == 100_000
            assert len((await client.tasks.find(prefix="b."))[0]) < len(queues)
            assert (await client.tasks.submit([Task(id=one, queue=one) for one in queues])).duplicates == (*queues,)
            await attempts.aclose()


async def test_a_task_with_a_retention_is_pruned_only_if_it_allows_that_and_keeps_its_id(tmp_path):
    member = RunningMember(tmp_path, quota_backend_bytes=1_000_000)
    kept, prunable = [Task(payload=bytes(420_000), keep_ms=600_000, is_prunable=flag) for flag in (False, True)]
    async with member, Client(member.url, timeout=60) as client, client.session(600) as session:
        stream = client.tasks.work(session.lease, ["default"], 1)
        tokens = (attempt.token async for response in stream for attempt in response.attempts)
        for task in (kept, prunable):
            await client.tasks.submit([task])
            await client.tasks.complete(task.id, await anext(tokens), b"")
        await tokens.aclose()
        await client.set_prefix_quota("kvstore/tasks/", max_finished_bytes=1000)
        member.server.clock += 61
        await member.server.space.reclaim()
        await until(lambda: member.server.quota.used_bytes < 500_000)
        assert (await client.tasks._definition(kept.id)).payload
        assert (await client.tasks.submit([prunable])).repeated
