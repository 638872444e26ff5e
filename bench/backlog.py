"""`make bench WHAT=backlog`: measures how a backlog of a million tasks affects puts and assignments.

    python -m bench.backlog [--quick] [--rounds N]

Two kvstore clusters run side by side. One has 100 delayed and 100 ready tasks, and the other a million of each. They
alternate on put-50 and then on assignments. A worker completes 20 tasks at a time, each with one follow-up task,
so each completion has one assignment and the backlog stays constant.

With the large backlog, an assignment reads no more rows, but finds them in RocksDB's files instead of its memory.
"""

import argparse
import asyncio
import sys
import time
from dataclasses import replace
from functools import partial
from typing import Final

from bench.__main__ import event_loop
from bench.clusters import cluster, cpu_seconds
from bench.measure import QUICK, Effort, RefusedError, Scene, closed, seed
from bench.rows import PUT
from bench.turns import TURN, TURNS, Numbers, compare
from kvstore.client import Client
from kvstore.client.recipes.session import Session
from kvstore.pb.tasks_pb2 import Task, TaskAttempt

FEW: Final = 100
BATCH: Final = 1000  # tasks in a request
PRODUCERS: Final = 4
AT_ONCE: Final = 20
PATIENT: Final = {"retries": 1000, "backoff_max_ms": 1}  # tasks still held when a turn ends return at once
DELAY_MS: Final = 30 * 24 * 3_600_000


async def fill(client: Client, count: int, delay_ms: int = 0) -> None:
    async def produce(first: int) -> None:
        for at in range(first, count, PRODUCERS * BATCH):
            size = min(BATCH, count - at)
            await client.tasks.submit(
                [Task(queue="backlog", delay_ms=delay_ms, **PATIENT) for _ in range(size)], timeout=60
            )

    await asyncio.gather(*[produce(number * BATCH) for number in range(PRODUCERS)])


async def claims(client: Client, scene: Scene) -> Numbers:
    """Measure task assignments per second, and the members' CPU time per assignment."""
    done = 0
    started = asyncio.Event()

    async def work(attempt: TaskAttempt) -> None:
        nonlocal done
        follow_up = Task(queue="backlog", key=attempt.task.key, **PATIENT)
        await client.tasks.complete(attempt.task.id, attempt.token, tasks=[follow_up])
        done += 1
        started.set()

    async def serve(session: Session) -> None:
        stream = client.tasks.work(session.lease, ["backlog"], AT_ONCE)
        async with asyncio.TaskGroup() as working:
            async for message in stream:
                for attempt in message.attempts:
                    working.create_task(work(attempt))

    async with Session(client, 10) as session:
        serving = asyncio.create_task(serve(session))
        await started.wait()
        before = done
        began = time.perf_counter()
        cpu = cpu_seconds(scene.members.pids)
        await asyncio.sleep(scene.effort.seconds)
        counted = done - before
        seconds = time.perf_counter() - began
        cpu = cpu_seconds(scene.members.pids) - cpu
        serving.cancel()
        await asyncio.gather(serving, return_exceptions=True)
    if not counted:
        raise RefusedError("no task was claimed")
    return {"claims/s": counted / seconds, "CPU us for a claim": cpu / counted * 1e6}


async def look(client: Client, scene: Scene) -> Numbers:
    puts = await closed(scene, PUT, connections=50)
    return {"put-50, puts/s": puts["rate"], "put-50, p99 ms": puts["p99_ms"], **await claims(client, scene)}


async def measure(effort: Effort, rounds: int) -> None:
    counts = (FEW, effort.keys)
    async with cluster("kvstore") as few, cluster("kvstore") as many:
        scenes = {
            count: Scene(members, leader, effort) for count, (members, leader) in zip(counts, (few, many), strict=True)
        }
        clients = {count: Client(scene.leader_url) for count, scene in scenes.items()}
        for count, scene in scenes.items():
            began = time.perf_counter()
            await seed(scene, effort.seed)
            await fill(clients[count], count, DELAY_MS)
            await fill(clients[count], count)
            print(f"{2 * count:,} tasks submitted in {time.perf_counter() - began:.0f} s", flush=True)
        await compare({f"{count:,} tasks": partial(look, clients[count], scenes[count]) for count in counts}, rounds)
        for client in clients.values():
            await client.close()


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench.backlog", description="Measure the cost of a million waiting tasks.")
    parser.add_argument("--quick", action="store_true", help="run a short smoke test with fewer tasks")
    parser.add_argument("--rounds", type=int, default=TURNS)
    options = parser.parse_args()
    try:
        effort = replace(QUICK if options.quick else Effort(), **TURN)
        event_loop()(measure(effort, 2 if options.quick else max(options.rounds, 2)))
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
