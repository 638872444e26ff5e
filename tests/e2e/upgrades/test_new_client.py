"""Tests today's client and kvctl against real members whose feature level is too low for them."""

import asyncio
from contextlib import aclosing

import pytest

from kvstore.client import Client, txn
from kvstore.client.errors import UpgradeRequired
from kvstore.pb.tasks_pb2 import Task
from tests.e2e.upgrades.clusters import old_cluster
from tests.kvstore.kvctl.processes import kvctl
from tests.support.builds import build_of, commit_of
from tests.support.releases import releases
from tests.support.waiting import until

ADVICE = "feature level 10, and this client needs 11: run `kvctl feature-level --raise`, once all members run 0.7"


async def check_refusals(client):
    for call in (
        lambda: client.put("refused", "v", ttl=60),
        lambda: client.txn(then=[txn.put("refused", "v"), Task(queue="q")]),
        lambda: client.tasks.find(key="k"),
        lambda: anext(client.history()),
        client.quotas,
    ):
        with pytest.raises(UpgradeRequired, match=ADVICE) as refusal:
            await call()
        assert not refusal.value.outcome_unknown
    assert not (await client.get("refused")).kvs


def check_commands_of_operators(cluster, backup):
    level = kvctl(cluster, "feature-level")
    assert (level.ok(), "runs an older release" in level.error) == (b"feature level: 10\n", True)
    assert b"0.6.0" in kvctl(cluster, "peers").ok()
    for command in ("endpoint health", "endpoint status", "member list", "alarm list", "put k v", "get k", "del k"):
        kvctl(cluster, *command.split()).ok()
    kvctl(cluster, "backup", "create", str(backup)).ok()
    assert backup.stat().st_size
    kvctl(cluster, "task", "list").failed(1, "kvctl feature-level --raise")


def upgrade_to_0_7(cluster):
    [member] = cluster.members
    assert member.stop() == 0
    member.wrapper = ["env", f"--chdir={build_of(commit_of(releases()['0.7.0']))}"]
    member.start()
    member.wait_ready()


@pytest.mark.timeout(300)
async def test_client_is_refused_by_0_6_and_recovers_when_0_7_has_raised_the_level(make_cluster, tmp_path):
    with old_cluster(make_cluster, releases()["0.6.0"], size=1) as cluster:
        async with Client(cluster.endpoints, timeout=60, dial_timeout=60) as client:
            await check_refusals(client)
            await asyncio.to_thread(check_commands_of_operators, cluster, tmp_path / "backup.db")

            await client.put("k", "v", idempotency_key="mine")
            assert [change.event.kv.key async for change in client.history(serializable=True)][-1] == b"k"

            outages = []
            work = client.tasks.work((await client.lease_grant(600)).id, ["q"], capacity=1)
            work.resumption.on_outage = outages.append

            async def first_task():
                async with aclosing(aiter(work)) as messages:
                    return await anext(attempt.task async for message in messages for attempt in message.attempts)

            async with asyncio.TaskGroup() as group:
                assigned = group.create_task(first_task())
                await until(lambda: outages)
                assert isinstance(outages[0], UpgradeRequired)

                await asyncio.to_thread(upgrade_to_0_7, cluster)
                await check_refusals(client)
                raised = await asyncio.to_thread(kvctl, cluster, "feature-level", "--raise")
                assert raised.ok() == b"feature level: 11\n"
                await client.tasks.submit([Task(id="first", queue="q")])
            assert assigned.result().id == "first"
