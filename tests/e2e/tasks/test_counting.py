"""Consumers and tasks count with increments while they and the leaders are killed. Every sum must be exact."""

import asyncio
import subprocess
import sys

import pytest

from kvstore.client import Client, txn
from tests.e2e.tasks.queues import is_drained
from tests.e2e.tasks.tally import COUNTERS, add
from tests.support.cluster import clean_environment
from tests.support.waiting import until

CATCH_UP_SECONDS = 300  # the member applies its log again, while the others commit as fast as they can
COMMANDS = {
    "messages": ["tests.e2e.tasks.tally"],
    "tasks": ["kvstore", "worker", "tests.e2e.tasks.tally:app", "--concurrency=50", "--endpoints"],
}


async def produce(client, kind, total):
    for first in range(0, total, COUNTERS):
        numbers = range(first, first + COUNTERS)
        if kind == "tasks":
            await client.txn(then=[txn.submit(add.task(number)) for number in numbers])
        else:
            await client.txn(then=[txn.message("numbers", str(one), key=str(one % COUNTERS)) for one in numbers])


async def counters(client):
    return (await client.get("sums/", prefix=True)).kvs


async def counted(client, wanted):
    while (count := sum(kv.version for kv in await counters(client))) < wanted:
        await asyncio.sleep(0.05)
    return count


@pytest.mark.timeout(1500)
@pytest.mark.parametrize("kind", COMMANDS)
@pytest.mark.parametrize(("total", "kills"), [(1000, 1), pytest.param(100_000, 20, marks=pytest.mark.long)])
async def test_sums_are_exact_although_workers_and_leaders_are_killed(make_cluster, tmp_path, kind, total, kills):
    with make_cluster(3) as cluster, (tmp_path / "counters.log").open("wb") as log:
        command = [sys.executable, "-m", *COMMANDS[kind], ",".join(cluster.endpoints)]

        def start():
            return subprocess.Popen(command, env=clean_environment(), stdout=log, stderr=log)

        def kill():
            assert running[0].poll() is None, (tmp_path / "counters.log").read_text()[-3000:]
            leader = cluster.kill_leader()
            running[0].kill()
            running.pop(0).wait()
            running.append(start())
            leader.start()
            leader.wait_ready(CATCH_UP_SECONDS)

        async with Client(cluster.endpoints, timeout=60, dial_timeout=60) as client:
            await client.set_subscription("tally", topic="numbers", retries=1000, backoff=0.1)
            running = [start(), start()]
            killed_at = []
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(produce(client, kind, total))
                    for number in range(kills):
                        killed_at.append(await counted(client, 1 + number * total // (kills + 1)))
                        await asyncio.to_thread(kill)
                    await counted(client, total)
                await until(lambda: is_drained(client))
            finally:
                for process in running:
                    process.kill()
                    process.wait()
            found = {int(kv.key[len("sums/") :]): (int(kv.value), kv.version) for kv in await counters(client)}
    assert found == {at: (sum(range(at, total, COUNTERS)), total // COUNTERS) for at in range(COUNTERS)}
    print(f"{total:,} {kind}: {len(found)} exact sums; a leader and a counting process were killed at {killed_at}")
