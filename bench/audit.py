"""`make bench WHAT=audit`: the row go-put-50 with the audit stream's default policy, in turns with no audit stream."""

import tempfile
from functools import partial
from pathlib import Path
from typing import Final

from bench import go_client
from bench.__main__ import event_loop
from bench.clusters import cluster
from bench.measure import Effort, Scene
from bench.turns import Numbers, compare

TURNS: Final = 200
EFFORT: Final = Effort(seconds=0.2, warm_up=0.05)


async def turn(scene: Scene) -> Numbers:
    return {"puts/s": (await go_client.load(scene, "put", 50))["rate"]}


async def measure(log: Path) -> None:
    async with cluster("kvstore") as without, cluster("kvstore", flags=[f"--audit-log={log}"]) as audited:
        sides = {"without": Scene(*without, EFFORT), "audited": Scene(*audited, EFFORT)}
        await compare({name: partial(turn, scene) for name, scene in sides.items()}, TURNS)


if __name__ == "__main__":
    with tempfile.NamedTemporaryFile(prefix="bench-") as log:
        event_loop()(measure(Path(log.name)))
        if not any(b"KV/Put" in line for line in log):
            raise SystemExit("no put was audited, so the comparison means nothing")
