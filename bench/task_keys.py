"""`make bench WHAT=task-keys`: the CPU time of a task and a member's memory, with and without keys.

Each cluster has a backlog of the same size, and they take turns on the assignments of backlog.py.

A worker claims tasks from one member with a backlog of 100,000, in 24 alternating turns. The backlog has no keys, a
key for each task, one key, or one key that is at its limit while tasks with other keys run.
"""

import argparse
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import Final

from bench.__main__ import event_loop
from bench.backlog import BATCH, DELAY_MS, FEW, PATIENT, claims
from bench.clusters import cluster, resident_bytes
from bench.measure import Effort, Scene
from bench.turns import TURN, Numbers, Turn, compare
from kvstore.client import Client
from kvstore.client.recipes.session import Session
from kvstore.pb.tasks_pb2 import Task


async def fill(key_of: Callable[[int], str], client: Client, count: int) -> None:
    for first in range(0, count, BATCH):
        numbers = range(first, min(first + BATCH, count))
        await client.tasks.submit([Task(queue="backlog", key=key_of(n), **PATIENT) for n in numbers], timeout=60)


async def fill_behind_limit(client: Client, count: int) -> None:
    """Put the backlog behind a task that waits for a retry, and add a few tasks with other keys."""
    await client.tasks.set_queue("backlog", key_concurrency=1)
    await fill(lambda _: "held", client, count)
    async with Session(client, 10) as session:
        async for message in client.tasks.work(session.lease, ["backlog"], 1):
            if message.attempts:
                attempt = message.attempts[0]
                await client.tasks.fail(attempt.task.id, attempt.token, delay=DELAY_MS / 1000)
                break
    await fill(str, client, FEW)


BACKLOGS: Final = {
    "no keys": partial(fill, lambda _: ""),
    "a key each": partial(fill, str),
    "one key": partial(fill, lambda _: "only"),
    "behind a limit": fill_behind_limit,
}


async def turn(client: Client, scene: Scene) -> Numbers:
    numbers = await claims(client, scene)
    return {**numbers, "MiB of a member": max(map(resident_bytes, scene.members.pids)) / 2**20}


async def measure(count: int, turns: int, size: int) -> None:
    sides: dict[str, Turn] = {}
    async with AsyncExitStack() as stack:
        for name, fill_backlog in BACKLOGS.items():
            members, leader = await stack.enter_async_context(cluster("kvstore", size=size))
            scene = Scene(members, leader, replace(Effort(), **TURN))
            client = await stack.enter_async_context(Client(scene.leader_url))
            await fill_backlog(client, count)
            sides[name] = partial(turn, client, scene)
        await compare(sides, turns)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="bench.task_keys", description="Measure the cost of the keys of tasks.")
    parser.add_argument("--tasks", type=int, default=100_000)
    parser.add_argument("--turns", type=int, default=24)
    parser.add_argument("--members", type=int, default=3)
    options = parser.parse_args()
    event_loop()(measure(options.tasks, options.turns, options.members))
