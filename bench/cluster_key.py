"""`make bench WHAT=cluster-key`: the row user-put-50 with a cluster key, in turns with certificates from files."""

import argparse
from contextlib import AsyncExitStack
from typing import Final

from bench.__main__ import event_loop
from bench.clusters import cluster
from bench.measure import Effort, Numbers, Scene, seed
from bench.rows import MEASURES
from bench.turns import Turn, compare

ROW: Final = "user-put-50"
TURNS: Final = 48  # fewer and longer than elsewhere, because each begins with the logins of all clients
EFFORT: Final = Effort(seconds=0.5, warm_up=0.1, seed=5000)


async def side(running: AsyncExitStack, *, cluster_key: bool) -> Turn:
    members = cluster("kvstore", tls=True, cluster_key=cluster_key, flags=["--bcrypt-cost=4"])
    scene = Scene(*await running.enter_async_context(members), EFFORT)
    await seed(scene, EFFORT.seed)
    await scene.members.enable_auth()
    turn = await running.enter_async_context(MEASURES[ROW].prepare(scene))

    async def rate() -> Numbers:
        numbers = await turn()
        await scene.check_leader()
        return {ROW: numbers["rate"]}

    return rate


async def measure(turns: int) -> None:
    async with AsyncExitStack() as running:
        sides = {"files": await side(running, cluster_key=False), "cluster key": await side(running, cluster_key=True)}
        await compare(sides, turns)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=TURNS)
    event_loop()(measure(parser.parse_args().turns))
