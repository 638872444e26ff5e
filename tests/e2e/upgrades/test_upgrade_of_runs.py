"""Runs that a plain `App()` of release 0.7 has begun finish after an upgrade, and repeat no step."""

import asyncio
import subprocess
import sys
from contextlib import ExitStack
from itertools import cycle, islice
from pathlib import Path

import pytest

from kvstore.client import Client, txn
from kvstore.embedded import Member
from kvstore.store.state.mvcc import schema
from tests.e2e.upgrades import shapes_app as shapes
from tests.e2e.upgrades.clusters import check_all_alike, old_cluster, upgrade
from tests.support.builds import ROOT, build_of, commit_of
from tests.support.cluster import clean_environment
from tests.support.seed import tries_all
from tests.support.waiting import until

RELEASED = "0cc62a4f"
RUNS = 100 if tries_all() else 10
CALLS = [
    *[(shapes.rounds, name) for name in shapes.SHAPES],
    *[(one,) for one in (shapes.ordinary, shapes.continuing, shapes.failing, shapes.compensating)],
]


def start_worker(endpoints, folder, **variables):
    command = [sys.executable, "-m", "kvstore", "worker", "shapes_app:app", "--log-level=error"]
    environment = clean_environment() | {"PYTHONPATH": str(Path(__file__).parent)} | variables
    return subprocess.Popen([*command, f"--endpoints={','.join(endpoints)}"], cwd=folder, env=environment)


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
    tasks = [function.task(*args) for function, *args in islice(cycle(CALLS), RUNS)]
    with old_cluster(make_cluster, RELEASED) as cluster:
        async with Client(cluster.endpoints, timeout=60, dial_timeout=60) as client:
            workers = [start_worker(cluster.endpoints, old) for _ in range(2)]
            try:
                await client.tasks.submit(tasks)
                await settled(client, 2)
                for task in [one for one in tasks if one.name == "compensating"]:
                    await client.tasks.cancel(task.id)
                await client.put("repaired", "yes")
                first, second, third = cluster.members
                # The workers are mixed to hand each run back and forth. That is safe, as no last step is cancelled.
                for changed in (0, first, None, second, 1, third):  # a worker's position, or a member
                    if isinstance(changed, int):
                        await asyncio.to_thread(stop, workers[changed])
                        workers[changed] = start_worker(cluster.endpoints, ROOT)
                    elif changed is not None:
                        await asyncio.to_thread(upgrade, changed)
                    else:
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


def run(program, *arguments):
    environment = clean_environment() | {"PYTHONPATH": str(Path(__file__).parent)}
    command = [Path(sys.executable).with_name(program), *arguments]
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)


async def replay_of(build, endpoints):
    command = [sys.executable, "-m", "kvstore", "replay", "shapes_app:app", endpoints]
    environment = clean_environment() | {"PYTHONPATH": str(Path(__file__).parent)}
    return await asyncio.to_thread(subprocess.check_output, command, cwd=build, env=environment, text=True)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "retry", ["task retry 7", "task retry --queue default --all --astray"], ids=["error", "manual"]
)
async def test_worker_of_0_7_finishes_a_run_that_is_astray_for_todays_code(retry):
    old = build_of(commit_of(RELEASED))
    task = shapes.order.using(id="7").task()

    async def steps():
        return {kv.key.decode(): kv.value for kv in (await client.get("count/", prefix=True)).kvs}

    with Member() as member, ExitStack() as workers:
        endpoints = f"--endpoints={member.address}"
        async with Client(member.address, timeout=60) as client:
            await client.tasks.submit([task])
            workers.callback(stop, start_worker([member.address], old))
            await settled(client, 1)
            await client.tasks.cancel("7")
            await settled(client, 1)
            await asyncio.to_thread(workers.close)
            before = await steps()
            assert before == {"count/7/charge": b"1", "count/7/refund": b"1"}

            replay = await asyncio.to_thread(run, "kvstore", "replay", "shapes_app:app", endpoints)
            assert (replay.returncode, "kvctl task retry 7" in replay.stdout) == (1, True), replay
            workers.callback(stop, start_worker([member.address], ROOT))
            await client.txn(then=[txn.signal("7", "packed"), txn.signal("7", "next")])
            await settled(client, 1)
            stopped = await client.tasks.get("7")
            assert (stopped.is_astray, await steps()) == (True, before)
            assert "Workers of 0.7 can finish it" in stopped.error

            await asyncio.to_thread(workers.close)
            assert "0 astray" in await replay_of(old, endpoints)
            assert await asyncio.to_thread(listed_by_the_changelog, member.address) == ["7"]
            replay = await asyncio.to_thread(run, "kvstore", "replay", "shapes_app:app", endpoints)
            assert "was recorded by kvstore 0.7 or older" in replay.stdout
            workers.callback(stop, start_worker([member.address], old))
            await settled(client, 1)
            retried = await asyncio.to_thread(run, "kvctl", endpoints, *retry.split())
            assert retried.returncode == 0, retried
            await settled(client, 1)
            assert (await client.tasks.get("7")).state == "cancelled"
            assert await steps() == before | {"count/7/confirm": b"1"}


def listed_by_the_changelog(address):
    section = (ROOT / "CHANGELOG.md").read_text().partition("#### Switch a queue of workflows")[2]
    program = section.partition("```python")[2].partition("```")[0]
    command = [sys.executable, "-c", program.replace("HOST:2379", address).replace("QUEUE", "default")]
    return subprocess.check_output(command, cwd=ROOT, env=clean_environment(), text=True).split()


@pytest.mark.timeout(300)
async def test_run_that_was_cancelled_in_its_last_step_is_listed_and_goes_back_to_strict_code_of_0_7(tmp_path):
    old = build_of(commit_of(RELEASED))
    gate = tmp_path / "gate"
    tasks = [shapes.last_step.using(id="7").task(str(gate)), shapes.order.task()]
    with Member() as member, ExitStack() as workers:
        async with Client(member.address, timeout=60) as client:
            await client.tasks.submit(tasks)
            workers.callback(stop, start_worker([member.address], ROOT))
            await until(gate.exists, timeout=60)
            await client.tasks.cancel("7")
            gate.unlink()
            await settled(client, 1)
            await asyncio.to_thread(workers.close)
            assert (await client.get("count/7/refund")).value == b"1"
            assert await asyncio.to_thread(listed_by_the_changelog, member.address) == ["7"]
            assert "skips the step work" in await replay_of(old, f"--endpoints={member.address}")

            workers.callback(stop, start_worker([member.address], old, APP_DEFAULTS="0.7"))
            await client.txn(then=[txn.signal("7", "next")])
            await settled(client, 1)
            assert (await client.tasks.get("7")).state == "cancelled"
            assert (await client.get("count/7/refund")).value == b"1"
            assert await asyncio.to_thread(listed_by_the_changelog, member.address) == []
