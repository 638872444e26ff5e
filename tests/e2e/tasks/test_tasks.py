"""Kills workers and leaders while tasks run. No task may be lost, and its writes must commit exactly once.

The first tasks are submitted before any may start, so they must start in priority order. The rest are submitted while
the first ones run.

Set TASKS=100000 TASK_WORKERS=20 in the environment for a larger run.
"""

import asyncio
import os
import random
import time
from pathlib import Path

import pytest

from kvstore.client.errors import Unavailable
from kvstore.tasks import App
from tests.e2e.tasks.counting_app import count
from tests.support.cluster import Cluster, Member, clean_environment
from tests.support.nursery import Born, bear

TASKS = int(os.environ.get("TASKS", "400"))
WORKERS = int(os.environ.get("TASK_WORKERS", "2"))
WORKER_LIVES_SECONDS = 3.0
LEADER_LIVES_SECONDS = 10.0
CONCURRENCY = 4  # tasks that one worker runs at a time
RUNNING_MAX = WORKERS * CONCURRENCY - 2  # the queue's concurrency limit
RANKED = TASKS // 4  # tasks that get a priority and are submitted before any may start
PRIORITIES = 5
PRODUCERS = 20
BATCH = 10  # tasks in a request


class Workers:
    def __init__(self, urls: list[str], log: Path) -> None:
        self._urls = urls
        self._log = log
        self.running = [self._start(number) for number in range(WORKERS)]
        self.killed = 0

    def _start(self, number: int) -> Born:
        """Start a worker. The endpoint list is rotated so that each worker prefers a different member."""
        first = number % len(self._urls)
        endpoints = ",".join(self._urls[first:] + self._urls[:first])
        arguments = ["tests.e2e.tasks.counting_app:app", f"--concurrency={CONCURRENCY}", f"--endpoints={endpoints}"]
        return bear("kvstore worker", arguments, clean_environment(), self._log, self._log)

    def kill_one(self, rng: random.Random) -> None:
        victim = rng.randrange(len(self.running))
        self.running[victim].kill()
        self.running[victim].wait()
        self.running[victim] = self._start(victim)
        self.killed += 1

    def stop(self) -> None:
        for process in self.running:
            process.kill()
            process.wait()


async def submit(app: App, numbers: range) -> None:
    async def produce(first: int) -> None:
        for at in range(first * BATCH, len(numbers), PRODUCERS * BATCH):
            tasks = [
                count.using(priority=number % PRIORITIES if number < RANKED else 0).task(number)
                for number in numbers[at : at + BATCH]
            ]
            while True:
                try:
                    await app.client.tasks.submit(tasks)
                    break
                except Unavailable:  # retrying is safe, because the task IDs make it idempotent
                    await asyncio.sleep(0.1)

    await asyncio.gather(*[produce(first) for first in range(PRODUCERS)])


async def break_things(cluster: Cluster, workers: Workers, app: App) -> int:
    """Kill workers and leaders until all tasks have completed. Return the number of leaders killed."""
    rng = random.Random(TASKS)
    leaders = 0
    next_worker = time.monotonic() + 2
    next_leader = time.monotonic() + 4
    down: Member | None = None
    while True:
        await asyncio.sleep(0.2)
        if time.monotonic() > next_worker:
            next_worker += WORKER_LIVES_SECONDS
            await asyncio.to_thread(workers.kill_one, rng)
        if time.monotonic() > next_leader:
            next_leader += LEADER_LIVES_SECONDS
            if down is not None:
                down.start()
            down = await asyncio.to_thread(cluster.wait_leader)
            down.kill()
            leaders += 1
        try:
            queues = {queue.name: queue for queue in await app.client.tasks.queues()}
            done = (await app.client.get("count/", prefix=True, count_only=True)).count
        except Unavailable:
            continue
        assert queues["count"].running <= RUNNING_MAX
        if done == TASKS and leaders and workers.killed:
            if down is not None:
                down.start()
            return leaders


@pytest.mark.timeout(600 + TASKS // 20)
def test_writes_of_every_task_commit_exactly_once(tmp_path: Path) -> None:
    with Cluster(3, tmp_path) as cluster:
        cluster.wait_leader()
        urls = [member.client_url for member in cluster.members]

        async def run() -> None:
            async with App(urls, timeout=20) as app:
                began = time.monotonic()
                await app.client.tasks.set_queue("count", concurrency=RUNNING_MAX, paused=True)
                await submit(app, range(RANKED))
                workers = Workers(urls, tmp_path / "workers.log")
                try:
                    await app.client.tasks.set_queue("count", paused=False)
                    others = submit(app, range(RANKED, TASKS))
                    _, leaders = await asyncio.gather(others, break_things(cluster, workers, app))
                finally:
                    workers.stop()
                seconds = time.monotonic() - began
                print(f"{TASKS} tasks in {seconds:.0f} s, {workers.killed} workers and {leaders} leaders killed")
                found = (await app.client.get("count/", prefix=True)).kvs
                assert {kv.key for kv in found} == {b"count/%d" % number for number in range(TASKS)}
                assert {kv.version for kv in found} == {1}, "a task took effect more than once"
                attempts = {int(kv.key[len("count/") :]): tuple(map(int, kv.value.split())) for kv in found}
                again = [number for number, (attempt, _) in attempts.items() if attempt > 1]
                print(f"{len(again)} of them needed more than one attempt")
                ranked = sorted([(attempts[number][1], number) for number in set(range(RANKED)) - set(again)])
                priorities = [number % PRIORITIES for _, number in ranked]
                assert priorities == sorted(priorities, reverse=True), "one began before another with a higher priority"

        asyncio.run(run())
