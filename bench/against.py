"""`python -m bench.against OTHER`: this checkout beside etcd or another checkout, in alternating turns.

This uses the turns of the method in bench/README.md, in one round of 32 turns. Its interval, by the sign test, covers
only the noise between those turns. A ratio is this checkout's figure divided by the other's, so for a time, lower is
better.

Each build is compared with the same build of OTHER, which is a checkout or a copy from `git archive`. A compiled build
is in its checkout's build/compiled, and is built first if it is missing or out of date. If OTHER has a .venv, it
runs with that Python and its libraries.

In a job of `make evidence`, each ratio is a figure: {"row": "go-put-1: rate, /s", "build": "compiled", "ratio": 1.02}.
The row has the measurement's name before the colon, and the build is "plain" or "compiled".
"""

import argparse
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

from bench.__main__ import cancel_on_sigterm, event_loop
from bench.builds import BUILDS, OWN_BUILD, ROOT, builds_of, update_compiled
from bench.measure import Effort, Scene
from bench.rows import HEADLINES, MEASURES, PUBLISHED, STAGES, Stage
from bench.runner import staged
from bench.turns import Numbers, Turn, compare

ETCD: Final = "etcd"


async def measured(turn: Turn, name: str, scene: Scene) -> Numbers:
    numbers = await turn()
    await scene.check_leader()
    units = {row.metric: row.unit for row in PUBLISHED if row.measure == name}
    return {f"{name}: {metric}, {unit}": numbers[metric] for metric, unit in units.items()}


async def run_stage(stage: Stage, names: Sequence[str], build: str, options: argparse.Namespace) -> None:
    effort = Effort(seconds=options.seconds, warm_up=options.seconds / 5, keys=options.keys)
    if options.round_trip_ms:
        stage = replace(stage, round_trip_ms=options.round_trip_ms)
    flags = [f"--failpoints=walBeforeSync=sleep({options.fsync_ms})"] if options.fsync_ms else []
    sides = {ETCD: ROOT} if options.other == ETCD else {f"other, {build}": builds_of(Path(options.other))[build]}
    sides[build] = BUILDS[build]
    async with AsyncExitStack() as clusters:
        scenes = {}
        for side, code in sides.items():
            system = ETCD if side == ETCD else "kvstore"
            scenes[side] = await clusters.enter_async_context(staged(stage, system, code, effort, flags))
        for name in names:
            async with AsyncExitStack() as programs:
                turns = {}
                for side, scene in scenes.items():
                    turn = await programs.enter_async_context(MEASURES[name].prepare(scene))
                    turns[side] = partial(measured, turn, name, scene)
                await compare(turns, options.turns, build=build)


def selected(name: str) -> list[str]:
    """Return the measurement of this name, or all of a family such as `topics-group`."""
    if name in MEASURES:
        return [name]
    return [measure for measure in MEASURES if measure.startswith(f"{name}-")]


async def run(options: argparse.Namespace) -> None:
    cancel_on_sigterm()
    stages: dict[str, list[str]] = {}
    for name in chain.from_iterable(map(selected, options.row.split(","))):
        stages.setdefault(MEASURES[name].stage, []).append(name)
    for stage, names in stages.items():
        for build in BUILDS if options.build == "both" else [options.build]:
            await run_stage(STAGES[stage], names, build, options)


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.against", description=__doc__)
    parser.add_argument("other", help="a checkout, or `etcd` for the program in the variable ETCD")
    parser.add_argument("--row", default=",".join(row.measure for row in HEADLINES), help="measurements")
    parser.add_argument("--build", choices=[*BUILDS, "both"], default=OWN_BUILD, help="the build of both checkouts")
    parser.add_argument("--turns", type=int, default=32)
    parser.add_argument("--seconds", type=float, default=0.2, help="the length of a turn")
    parser.add_argument("--keys", type=int, default=Effort.keys, help="go-kubernetes has a hundredth as many objects")
    parser.add_argument("--round-trip-ms", type=float, help="a delay between the members")
    parser.add_argument("--fsync-ms", type=int, help="a delay of each fsync of every member's log; not with etcd")
    options = parser.parse_args()
    if options.other != ETCD and not Path(options.other, "kvstore").is_dir():
        parser.error(f"{options.other} is not a checkout of kvstore")
    if unknown := [name for name in options.row.split(",") if not selected(name)]:
        parser.error(f"there is no measurement {min(unknown)}; there are: {', '.join(MEASURES)}")
    if options.build != "plain":
        update_compiled()
        if options.other != ETCD:
            update_compiled(Path(options.other))
    event_loop()(run(options))


if __name__ == "__main__":
    main()
