"""`python -m bench.against OTHER`: this checkout beside etcd or another checkout, in alternating turns.

This uses the turns of the method in bench/README.md, in one round of 32 turns. Its interval, by the sign test, covers
only the noise between those turns. A ratio is this checkout's figure divided by the other's, so for a time, lower is
better. Four further rows use each checkout's own Python client and worker:

- submit-1: a submission to a queue that has no worker
- task-1, task-20: a submission and the wait for its result, one or 20 at a time
- workflow-1: the same for a workflow of ten steps

Each build is compared with the same build of OTHER, which is a checkout or a copy from `git archive`. A compiled build
is in its checkout's build/compiled, and is built first if it is missing or out of date.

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

from bench.__main__ import event_loop
from bench.builds import BUILDS, OWN_BUILD, ROOT, builds_of, update_compiled
from bench.measure import Effort, Scene
from bench.rows import MEASURES, ROWS, STAGES, Stage
from bench.runner import staged
from bench.turns import Numbers, Turn, compare
from bench.workflows.systems import OURS, System

ETCD: Final = "etcd"
# The rows whose worker and caller keep running between turns: what the caller repeats, and how many at once.
CALLS: Final = {
    "submit-1": ("submit", 1),
    "task-1": ("task", 1),
    "task-20": ("task", 20),
    "workflow-1": ("workflow", 1),
}
CALLER: Final = "bench.tasks.in_turns"


async def measured(turn: Turn, name: str, scene: Scene) -> Numbers:
    numbers = await turn()
    await scene.check_leader()
    units = {row.metric: row.unit for row in ROWS if row.measure == name}
    return {f"{name}: {metric}, {unit}": numbers[metric] for metric, unit in units.items()}


async def prepared(running: AsyncExitStack, scene: Scene, name: str) -> Turn:
    if name in MEASURES:
        return partial(measured, await running.enter_async_context(MEASURES[name].prepare(scene)), name, scene)
    call, at_once = CALLS[name]
    system = System(OURS, scene.leader_url, tuned_for=at_once, code=scene.members.code or ROOT, module=CALLER)
    await running.enter_async_context(system.program("worker"))
    caller = await running.enter_async_context(system.program(call))

    async def turn() -> Numbers:
        return {f"{name}: rate, /s": await caller.call("rate", 10, at_once, scene.effort.seconds)}

    return turn


async def run_stage(stage: Stage, names: Sequence[str], build: str, options: argparse.Namespace) -> None:
    effort = Effort(seconds=options.seconds, warm_up=options.seconds / 5, keys=options.keys, seed=5000)
    if options.round_trip_ms:
        stage = replace(stage, delays_ms=(options.round_trip_ms / 2,) * stage.size)
    flags = [f"--failpoints=walBeforeSync=sleep({options.fsync_ms})"] if options.fsync_ms else []
    sides = {ETCD: ROOT} if options.other == ETCD else {f"other, {build}": builds_of(Path(options.other))[build]}
    sides[build] = BUILDS[build]
    async with AsyncExitStack() as clusters:
        scenes = {
            side: await clusters.enter_async_context(staged(stage, ETCD if side == ETCD else OURS, code, effort, flags))
            for side, code in sides.items()
        }
        for name in names:
            async with AsyncExitStack() as programs:
                turns = {side: await prepared(programs, scene, name) for side, scene in scenes.items()}
                await compare(turns, options.turns, build=build)


def selected(name: str) -> list[str]:
    """Return the measurement of this name, or all of a family such as `topics-group`."""
    if name in MEASURES or name in CALLS:
        return [name]
    return [measure for measure in MEASURES if measure.startswith(f"{name}-")]


async def run(options: argparse.Namespace) -> None:
    stages: dict[str, list[str]] = {}
    for name in chain.from_iterable(map(selected, options.row.split(","))):
        stages.setdefault("calls" if name in CALLS else MEASURES[name].stage, []).append(name)
    for stage, names in stages.items():
        for build in BUILDS if options.build == "both" else [options.build]:
            await run_stage(STAGES.get(stage, Stage()), names, build, options)


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.against", description=__doc__)
    parser.add_argument("other", help="a checkout, or `etcd` for the program in the variable ETCD")
    parser.add_argument("--row", default="put-1,put-50,get-lin-50", help=f"measurements, or {', '.join(CALLS)}")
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
        parser.error(f"there is no measurement {min(unknown)}; there are: {', '.join([*MEASURES, *CALLS])}")
    if options.build != "plain":
        update_compiled()
        if options.other != ETCD:
            update_compiled(Path(options.other))
    event_loop()(run(options))


if __name__ == "__main__":
    main()
