"""Tests that a rolling upgrade loses nothing while the previous release's workers and consumers run and keys expire."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.client import Client, txn
from kvstore.store.state.mvcc import schema
from tests.e2e.tasks.counting_app import count
from tests.e2e.tasks.queues import is_drained
from tests.e2e.upgrades.clusters import check_all_alike, old_cluster, upgrade
from tests.support.builds import build_of, commit_of
from tests.support.cluster import clean_environment
from tests.support.releases import previous_commit
from tests.support.seed import tries_all
from tests.support.waiting import until

ROUNDS = 20 if tries_all() else 8  # rounds of the load before each member's upgrade, and after the last
PAUSE_SECONDS = 0.01 if tries_all() else 0.05  # between two rounds
PROGRAMS = (["kvstore", "worker", "counting_app:app", "--endpoints"], ["counting_reader"])


class Load:
    def __init__(self, client):
        self.client = client
        self.rounds = 0
        self.is_over = False

    async def run(self):
        while not self.is_over:
            number = self.rounds
            await self.client.tasks.submit([count.task(number)], txn.txn(then=[txn.message("t", str(number), key="k")]))
            ttls = [txn.put(f"long/{number}", ttl=3600), txn.put(f"short/{number}", ttl=0.2)]
            await self.client.txn(then=[txn.increment("rounds"), *ttls])
            self.rounds += 1
            await asyncio.sleep(PAUSE_SECONDS)

    async def is_processed(self, rounds):
        read = (await self.client.get("read/k")).value
        return int(read or 0) + 1 >= rounds and await self.keys("count/") >= rounds

    async def more(self):
        wanted = self.rounds + ROUNDS
        await until(lambda: self.is_processed(wanted), timeout=90)

    async def keys(self, prefix):
        return (await self.client.get(prefix, prefix=True, count_only=True)).count


async def upgrade_at_work(cluster, client):
    load = Load(client)
    async with asyncio.TaskGroup() as group:
        group.create_task(load.run())
        for member in cluster.members:
            await load.more()
            await asyncio.to_thread(upgrade, member)
        await client.put("long/0", "edited", keep_ttl=True)
        await load.more()
        load.is_over = True
    await until(lambda: load.is_processed(load.rounds))
    await until(lambda: is_drained(client))
    assert [kv.version for kv in (await client.get("count/", prefix=True)).kvs] == [1] * load.rounds
    assert (await client.get("read/k")).kvs[0].version == int((await client.get("rounds")).value) == load.rounds
    assert not await load.keys("wrong/")
    assert all([3000 < await client.ttl(f"long/{number}") <= 3600 for number in range(load.rounds)])

    async def have_expired():
        return len([one async for one in client.history("short/", prefix=True, only="DELETE")]) == load.rounds

    await until(have_expired)
    print(f"{load.rounds} each of tasks, messages, increments, kept TTLs and expiries; none lost or repeated")


@pytest.mark.timeout(400)
async def test_an_upgrade_loses_no_task_message_or_ttl(make_cluster):
    with old_cluster(make_cluster, previous_commit()) as cluster:
        async with Client(cluster.endpoints, timeout=60, dial_timeout=60) as client:
            await client.set_subscription("count", topic="t", retries=1000, backoff=0.1)
            programs = start_old_programs(",".join(cluster.endpoints))
            try:
                await upgrade_at_work(cluster, client)
            finally:
                for program in programs:
                    program.terminate()
                    program.wait()

            async def have_left():
                return not (await client.leases()).ids

            await until(have_left)
        assert await asyncio.to_thread(check_all_alike, cluster) == schema.FORMATS[-1]


def start_old_programs(endpoints):
    build = build_of(commit_of(previous_commit()))
    environment = clean_environment() | {"PYTHONPATH": str(Path(__file__).parents[1] / "tasks")}
    return [subprocess.Popen([sys.executable, "-m", *one, endpoints], cwd=build, env=environment) for one in PROGRAMS]
