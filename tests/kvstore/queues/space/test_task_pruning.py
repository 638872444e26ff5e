"""A full store prunes what nobody can miss of finished tasks, and a limit also their results."""

import pytest

from kvstore.client import Client
from kvstore.client.errors import NotFound
from kvstore.common import levels
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.space.task_cuts import cut_largest_first
from tests.kvstore.queues.state.task_index import assert_index_matches
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

RECLAIMING = {"quota_backend_bytes": 1_000_000, "auto_compaction_at_quota": True}


@pytest.mark.parametrize(
    ("needed", "expected"),
    [(-5, {}), (0, {}), (30, {"a": 30}), (80, {"a": 70, "b": 10}), (1000, {"a": 100, "b": 40, "c": 5})],
)
def test_the_largest_queues_are_cut_down_to_a_common_size(needed, expected):
    assert cut_largest_first({"a": 100, "b": 40, "c": 5}, needed) == expected


async def fill_with_finished_tasks(member, client):
    """Return the ids of a task with a result, of one without, and of a cancelled one, after pruning the store."""

    def new_task():
        generated_id = f"{member.server.log_time():016x}{len(ids):016x}"  # by the member's fake clock
        return Task(id=generated_id, queue="q", payload=bytes(10_000))

    await member.server.limits.job.step()
    ids = []
    async with client.session(600) as session:
        stream = client.tasks.work(session.lease, ["q"], 1)
        tokens = (attempt.token async for response in stream for attempt in response.attempts)
        for result in (b"r" * 5000, b""):
            ids += (await client.tasks.submit([new_task()])).ids
            await client.tasks.complete(ids[-1], await anext(tokens), result)
        await tokens.aclose()
    ids += (await client.tasks.submit([new_task()])).ids
    await client.tasks.cancel(ids[-1])
    await client.put("filler", bytes(850_000))
    await member.server.space.reclaim()
    assert len((await client.tasks.find("q"))[0]) == 3, "a task is safe in its first minute"
    member.server.clock += 61
    await member.server.space.reclaim()
    assert_index_matches(member.server.store)
    return ids


@pytest.mark.parametrize("level", [levels.FLOOR, levels.NO_EVICTION])
async def test_a_full_store_keeps_results_and_cancelled_tasks(tmp_path, level):
    member = RunningMember(tmp_path, **RECLAIMING)
    member.level = level
    async with member, Client(member.url, timeout=60) as client:
        with_result, without_result, cancelled = await fill_with_finished_tasks(member, client)
        task = await client.tasks.get(with_result)
        assert task.result == b"r" * 5000
        assert bool(task.payload) == (level < levels.NO_EVICTION)
        for newest_first in (False, True):
            listed, _ = await client.tasks.find("q", newest_first=newest_first)
            assert {task.id for task in listed} == {with_result, cancelled}
        with pytest.raises(NotFound):
            await client.tasks.get(without_result)

        entries = member.server.entries
        await member.server.space.reclaim()
        assert member.server.entries == entries, "nothing is left to prune"
        await client.tasks.retry(cancelled)
        assert (await client.tasks.get(cancelled)).payload
        assert_index_matches(member.server.store)


async def test_a_limit_prunes_the_results_that_a_full_store_has_kept(tmp_path):
    async with RunningMember(tmp_path, **RECLAIMING) as member, Client(member.url) as client:
        await fill_with_finished_tasks(member, client)
        await client.set_prefix_quota("kvstore/tasks/q", max_finished_bytes=1)
        await member.server.space.reclaim()
        assert member.server.store.task_bytes == 0
        assert_index_matches(member.server.store)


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
