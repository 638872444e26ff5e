"""`make bench WHAT=shipping`: what shipping the log costs put-50.

Two live clusters take short turns, and one of them ships. A turn is shorter than the interval between two parts, so
shipping often happens in the other cluster's turn, where a ratio of rates would hide it. The members' CPU time per put
is therefore measured as well, over the whole run.
"""

import argparse
import tempfile
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench.__main__ import event_loop
from bench.clusters import cluster, cpu_seconds
from bench.measure import Effort, Scene, seed
from bench.rows import MEASURES
from bench.turns import TURN, TURNS, Numbers, compare

ROW = "put-50"


async def measure(flag: str, turns: int, seconds: float, title: str = "shipping") -> None:
    effort = replace(Effort(), **{**TURN, "seconds": seconds, "warm_up": 0.0})
    puts: Counter[str] = Counter()

    async def turn(name: str) -> Numbers:
        numbers = await MEASURES[ROW].run(scenes[name])
        puts[name] += int(numbers["done"])
        return {ROW: numbers["rate"]}

    async with cluster("kvstore") as plain, cluster("kvstore", flags=[flag]) as shipping:
        scenes = {"without": Scene(*plain, effort), title: Scene(*shipping, effort)}
        for scene in scenes.values():
            await seed(scene, 5000)
        before = {name: cpu_seconds(scene.members.pids) for name, scene in scenes.items()}
        await compare({name: partial(turn, name) for name in scenes}, turns)
        without, shipped = [
            (cpu_seconds(scene.members.pids) - before[name]) / puts[name] * 1e6 for name, scene in scenes.items()
        ]
    print(f"| CPU us per put, whole run | {without:.1f} | {shipped:.1f} | {shipped / without:.2f} | |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=TURNS)
    parser.add_argument("--seconds", type=float, default=TURN["seconds"], help="the length of a turn")
    parser.add_argument("--url", help="where the leader ships, such as s3://BUCKET/FOLDER; default: a file:// URL")
    parser.add_argument("--every-member", action="store_true", help="use --backup-dir, to which all members ship")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        url = options.url or Path(folder).as_uri()
        flag = f"--backup-dir={folder}" if options.every_member else f"--backup-url={url}"
        event_loop()(measure(flag, options.turns, options.seconds))
        if not options.url and not any(Path(folder).rglob("*.log")):
            raise SystemExit("nothing was shipped, so the comparison means nothing")


if __name__ == "__main__":
    main()
