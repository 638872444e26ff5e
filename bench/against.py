"""`make bench WHAT=against ARGS=CHECKOUT`: this checkout's rates beside those of another, in alternating turns."""

import argparse
from functools import partial
from pathlib import Path

from bench.__main__ import event_loop
from bench.clusters import cluster
from bench.measure import Effort, Scene, seed
from bench.rows import MEASURES
from bench.turns import Numbers, compare


async def turn(scene: Scene, name: str) -> Numbers:
    numbers = await MEASURES[name].run(scene)
    if "rate" not in numbers:  # the row `tasks` has several rates
        return numbers
    return {f"{name}, per second": numbers["rate"], "members' CPU time, us": numbers["cpu_us"]}


async def run(options: argparse.Namespace) -> None:
    effort = Effort(seconds=options.seconds, warm_up=options.seconds / 5, keys=options.keys)
    for name in options.row.split(","):
        async with cluster("kvstore", code=options.checkout) as other, cluster("kvstore") as own:
            scenes = {"other": Scene(*other, effort), "this": Scene(*own, effort)}
            for scene in scenes.values():
                await seed(scene, 5000)
            await compare({side: partial(turn, scene, name) for side, scene in scenes.items()}, options.turns)


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.against", description=__doc__)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--row", default="put-1,put-50,get-lin-50", help="comma-separated names of rates")
    parser.add_argument("--turns", type=int, default=32)
    parser.add_argument("--seconds", type=float, default=0.2, help="the length of a turn")
    parser.add_argument("--keys", type=int, default=Effort.keys, help="go-kubernetes has a hundredth as many objects")
    options = parser.parse_args()
    if not (options.checkout / "kvstore").is_dir():
        parser.error(f"{options.checkout} is not a checkout of kvstore")
    event_loop()(run(options))


if __name__ == "__main__":
    main()
