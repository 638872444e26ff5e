"""`make bench WHAT=keeping`: measures how a long history and idle subscriptions affect puts.

For each question, two kvstore clusters alternate on the row put-50.

One has a million retained changes, or 10,000 idle subscriptions. Watches need an event for each change anyway, so
only its retention counts.
"""

import argparse
import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final

from bench.__main__ import event_loop
from bench.clusters import cluster, cpu_seconds
from bench.measure import QUICK, Effort, Scene, closed, seed
from bench.messages import Keys
from bench.rows import PUT
from bench.turns import TURN, TURNS, Numbers, compare
from kvstore.client import Client

VERSIONS: Final = 20  # of each key
AT_ONCE: Final = 100
Prepare = Callable[[Client, Scene], Awaitable[None]]


async def write_history(client: Client, scene: Scene, *, keep: bool) -> None:
    await client.set_history_budget(None if keep else 0)
    count = scene.effort.keys
    for _ in range(VERSIONS):
        await seed(replace(scene, keys=Keys(b"old/")), count // VERSIONS)
    for _ in range(2):  # the second compaction waits until the rows that the first has hidden are removed
        revision = (await client.put("compacted")).header.revision
        await client.compact(revision, physical=True)
        while not keep and (await client.history_budget()).first_revision < revision:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    for url in scene.members.urls:
        await client.defragment(url)
    if keep:
        found = await client.history_budget()
        print(f"a change takes {found.bytes / count:.0f} B of the budget, and {found.disk_bytes / count:.0f} B on disk")


async def subscribe(client: Client, scene: Scene, *, count: int) -> None:
    for first in range(0, count, AT_ONCE):
        names = [f"idle{number}" for number in range(first, first + AT_ONCE)]
        await asyncio.gather(*[client.set_subscription(name, topic=name, only_new=True) for name in names])


async def puts(scene: Scene) -> Numbers:
    found = await closed(scene, PUT, connections=50)
    return {"put-50, puts/s": found["rate"]}


async def measure(sides: dict[str, Prepare], effort: Effort, turns: int) -> None:
    async with cluster("kvstore") as one, cluster("kvstore") as other:
        scenes = {name: Scene(*members, effort) for name, members in zip(sides, (one, other), strict=True)}
        for name, scene in scenes.items():
            async with Client(scene.leader_url, timeout=600) as client:
                await sides[name](client, scene)
        before = {name: cpu_seconds(scene.members.pids) for name, scene in scenes.items()}
        await compare({name: partial(puts, scene) for name, scene in scenes.items()}, turns)
        # Medians would hide RocksDB's occasional background work, and its work during the other cluster's turn.
        a, b = [1e6 * (cpu_seconds(one.members.pids) - before[name]) / one.keys.count for name, one in scenes.items()]
        print(f"| CPU us for a put, mean of the whole run | {a:.1f} | {b:.1f} | {b / a:.2f} | |")


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.keeping", description="what history and idle subscriptions cost puts")
    parser.add_argument("--quick", action="store_true", help="run a short smoke test")
    parser.add_argument("--only", choices=("history", "subscriptions"))
    options = parser.parse_args()
    effort = replace(QUICK if options.quick else Effort(), **TURN)
    parts = {
        "history": {
            "history forgotten": partial(write_history, keep=False),
            f"{effort.keys:,} changes kept": partial(write_history, keep=True),
        },
        "subscriptions": {f"{n:,} subscriptions": partial(subscribe, count=n) for n in (0, 10 * effort.watchers)},
    }
    for name, sides in parts.items():
        if options.only in (None, name):
            event_loop()(measure(sides, effort, 2 if options.quick else TURNS))


if __name__ == "__main__":
    main()
