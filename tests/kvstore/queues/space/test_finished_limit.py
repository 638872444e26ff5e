"""Finished tasks are no backlog, and have a limit of their own."""

from contextlib import aclosing

import pytest

from kvstore.client import Client, errors
from kvstore.common import levels
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.state.tasks.commands import indexing
from tests.kvstore.queues.state.task_index import assert_index_matches
from tests.kvstore.store.services.member import RunningMember

PREFIX = "kvstore/tasks/q"


async def finish(client, id_, **options):
    await client.tasks.submit([Task(id=id_, queue="q", payload=bytes(5000), **options)])
    lease = await client.lease_grant(600)
    stream = client.tasks.work(lease.id, ["q"], 1)
    async with aclosing(attempt async for response in stream for attempt in response.attempts) as attempts:
        await client.tasks.complete(id_, (await anext(attempts)).token, bytes(5000))
    await client.lease_revoke(lease.id)


async def test_the_limit_prunes_what_it_may_and_then_refuses(tmp_path):
    async with RunningMember(tmp_path) as member, Client(member.url) as client:
        await client.set_prefix_quota(PREFIX, max_bytes=6000, max_finished_bytes=25_000)
        for id_ in "abcd":
            await finish(client, id_)
        member.server.clock += 61
        await member.server.space.reclaim()
        assert [task.id for task in (await client.tasks.find("q"))[0]] == ["c", "d"]
        assert (await client.tasks.submit([Task(id="a", queue="q")])).duplicates
        for id_ in "efg":
            await finish(client, id_, keep_ms=10**9)
        with pytest.raises(errors.QuotaExceeded, match="25000 bytes of finished tasks; delete finished tasks"):
            await finish(client, "h")
        with pytest.raises(errors.InvalidRequest, match="begins with kvstore/tasks/"):
            await client.set_prefix_quota("keys/", max_finished_bytes=1)


async def test_an_upgraded_cluster_counts_its_finished_tasks_while_they_change(tmp_path, monkeypatch, level_0):
    monkeypatch.setattr(indexing, "STEP_ROWS", 2)
    member = RunningMember(tmp_path)
    member.level = levels.TASK_INDEX
    async with member, Client(member.url) as client:
        for id_ in "bcdefg":
            await finish(client, id_)
        await member.raise_level()
        meter = member.server.space.meter
        for _ in range(2):
            assert await meter.count_existing()
        for new, deleted in ("ab", "hg"):  # before and after the position of the count
            await finish(client, new)
            await client.tasks.dismiss(deleted, if_state="done")
        while await meter.count_existing():
            assert_index_matches(member.server.store)
        await client.set_prefix_quota(PREFIX, max_bytes=1)
        await meter.report()
        [quota] = (await client.quotas()).prefixes
        assert quota.backlog_bytes == 0
        assert quota.finished_bytes == member.server.store.task_bytes


async def test_the_first_parts_of_a_group_do_not_keep_out_its_last(tmp_path):
    async with RunningMember(tmp_path) as member, Client(member.url) as client:
        await client.set_prefix_quota(PREFIX, max_bytes=50_000)
        await client.tasks.submit_group([Task(queue="q", payload=bytes(400_000)) for _ in range(5)], Task(queue="q"))
        assert (await client.tasks.queues("q"))[0].waiting == 5
