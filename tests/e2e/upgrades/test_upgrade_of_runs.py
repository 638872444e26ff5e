"""Tests that runs of 62fce67 finish while its members and workers are upgraded one by one, and repeat no step."""

import asyncio
import subprocess
import sys
from itertools import cycle, islice
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.client import Client, errors, txn
from kvstore.embedded import Member
from kvstore.mvcc import schema
from tests.e2e.upgrades import shapes_app as shapes
from tests.e2e.upgrades.clusters import check_all_alike, old_cluster, upgrade
from tests.support.builds import build_of, commit_of
from tests.support.cluster import clean_environment
from tests.support.seed import tries_all
from tests.support.waiting import until

RELEASED = "62fce67"  # writes store format 11
RUNS = 100 if tries_all() else 10
CALLS = [
    *[(shapes.rounds, name) for name in shapes.SHAPES],
    *[(one,) for one in (shapes.ordinary, shapes.continuing, shapes.failing, shapes.compensating)],
]


def start_worker(cluster, folder):
    command = [sys.executable, "-m", "kvstore", "worker", "shapes_app:app", "--log-level=error"]
    environment = clean_environment() | {"PYTHONPATH": str(Path(__file__).parent)}
    return subprocess.Popen([*command, f"--endpoints={','.join(cluster.endpoints)}"], cwd=folder, env=environment)


def stop(worker):
    worker.terminate()
    worker.wait()


async def settled(client, workers):
    """Wait until all runs wait for a signal, or have finished."""

    async def check():
        [queue] = await client.tasks.queues("default")
        timed = [one for one in (await client.tasks.find(state="delayed", limit=1000))[0] if one.time_ms]
        return (queue.waiting, queue.running, timed, queue.workers) == (0, 0, [], workers)

    await until(check, timeout=120)


@pytest.mark.timeout(600)
async def test_runs_of_every_shape_survive_a_rolling_upgrade_of_members_and_workers(make_cluster):
    old = build_of(commit_of(RELEASED))
    new = Path(__file__).parents[3]
    tasks = [function.task(*args) for function, *args in islice(cycle(CALLS), RUNS)]
    with old_cluster(make_cluster, RELEASED) as cluster:
        async with Client(cluster.endpoints, timeout=60, dial_timeout=60) as client:
            workers = [start_worker(cluster, old) for _ in range(2)]
            try:
                await client.tasks.submit(tasks)
                await settled(client, 2)
                for task in [one for one in tasks if one.name == "compensating"]:
                    await client.tasks.cancel(task.id)
                await client.put("repaired", "yes")
                first, second, third = cluster.members
                for changed in (0, first, None, second, 1, third):  # a worker's position, or a member
                    if isinstance(changed, int):
                        await asyncio.to_thread(stop, workers[changed])
                        workers[changed] = start_worker(cluster, new)
                    elif changed is not None:
                        await asyncio.to_thread(upgrade, changed)
                    else:
                        with pytest.raises(errors.UpgradeRequired):
                            await client.tasks.retry(tasks[0].id, from_step=1)
                        for task in [one for one in tasks if one.name == "failing"]:
                            await client.tasks.retry(task.id)
                    await settled(client, 2)
                    await client.txn(then=[txn.signal(task.id, "next") for task in tasks])
                await settled(client, 2)
                ends = [await client.tasks.get(task.id) for task in tasks]
            finally:
                for worker in workers:
                    stop(worker)
            assert [(one.name, one.error) for one in ends if one.state != "done"] == []
            counts = {kv.key: kv.value for kv in (await client.get("count/", prefix=True)).kvs}
            assert [key for key, value in counts.items() if value != b"1"] == []
            assert len(counts) == 141 * RUNS // len(CALLS)
            await client.tasks.retry(tasks[0].id, from_step=(await client.tasks.journal(tasks[0].id))[3].number)
            print(f"{RUNS} runs are done, and each of their {len(counts)} counted steps has run once")

            async def have_left():
                return not (await client.leases()).ids

            await until(have_left)
        assert await asyncio.to_thread(check_all_alike, cluster) == schema.FORMATS[-1]


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("release", [RELEASED, "2dfad5a9"])
async def test_runs_that_a_released_worker_has_left_unfinished_finish(release):
    calls = CALLS if release == RELEASED else [*CALLS, (shapes.persisting,)]
    tasks = [function.task(*args) for function, *args in calls]

    async def advance(rounds):
        for _ in range(rounds):
            await client.txn(then=[txn.signal(task.id, "next") for task in tasks])
            await settled(client, 1)

    with Member() as member:
        cluster = SimpleNamespace(endpoints=[member.address])
        async with Client(member.address, timeout=60) as client:
            await client.put("repaired", "yes")
            await client.tasks.submit(tasks)
            worker = start_worker(cluster, build_of(commit_of(release)))
            try:
                await settled(client, 1)
                for task in tasks:
                    if task.name in ("compensating", "persisting"):
                        await client.tasks.cancel(task.id)
                await advance(2)
                await asyncio.to_thread(stop, worker)
                worker = start_worker(cluster, Path(__file__).parents[3])
                await advance(shapes.ROUNDS - 2)
            finally:
                await asyncio.to_thread(stop, worker)
            ends = [await client.tasks.get(task.id) for task in tasks]
            counts = [kv.value for kv in (await client.get("count/", prefix=True)).kvs]
    assert [end.state for end in ends] == ["cancelled" if end.name == "persisting" else "done" for end in ends], ends
    assert counts == [b"1"] * (141 if release == RELEASED else 156)
