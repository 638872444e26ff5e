"""`python -m bench.relays`: measures how much CPU time --relays takes off the leader's event loop.

The times are CPU time per call, with 50 clients, in five turns of one second.
"""

import statistics
from typing import Final

import psutil

from bench.__main__ import event_loop
from bench.clusters import cluster, cpu_seconds
from bench.measure import Effort, Scene, seed
from bench.rows import MEASURES

ROWS: Final = {False: ("put-1", "put-50", "get-lin-50", "get-lin-1000"), True: ("tls-put-50", "tls-get-50")}  # by TLS
TURNS: Final = 5
EFFORT: Final = Effort(seconds=1.0, warm_up=0.0, seed=5000)


async def turn(scene: Scene, row: str) -> list[float]:
    """Return calls per second, and the CPU microseconds per call in the leader's process and in its relays."""
    leader = scene.members.pids[scene.leader]
    groups = [[leader], [child.pid for child in psutil.Process(leader).children()]]
    before = [cpu_seconds(pids) for pids in groups]
    numbers = await MEASURES[row].run(scene)
    used = [cpu_seconds(pids) - began for pids, began in zip(groups, before, strict=True)]
    return [numbers["rate"], *[seconds / numbers["done"] * 1e6 for seconds in used]]


async def main() -> None:
    print("| row | without: /s | leader, us | with a relay: /s | leader, us | relay, us |\n|---|--:|--:|--:|--:|--:|")
    for tls, rows in ROWS.items():
        async with cluster("kvstore", tls=tls) as first, cluster("kvstore", tls=tls, flags=["--relays=1"]) as second:
            without = Scene(*first, EFFORT)
            relayed = Scene(*second, EFFORT)
            for scene in (without, relayed):
                await seed(scene, EFFORT.seed)
            for row in rows:
                turns = [(await turn(without, row))[:2] + await turn(relayed, row) for _ in range(TURNS)]
                cells = [f"{statistics.median(column):,.0f}" for column in zip(*turns, strict=True)]
                print(f"| {row} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    event_loop()(main())
