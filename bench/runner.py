"""Runs the measurements stage by stage, with all systems running and taking turns.

The results of a measurement are stored after each of its rounds, so that Ctrl-C loses little.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Final

from bench.builds import BUILDS, ROOT
from bench.channel import CallFailedError
from bench.clusters import NotServedError, cluster
from bench.external import NotInstalledError
from bench.measure import Effort, Numbers, RefusedError, Scene, seed
from bench.progress import Progress
from bench.report import Result
from bench.rows import MEASURES, Prepared, Row, Stage
from bench.turns import Turn, alternate
from tests.compat.clients.programs import Missing

CLUSTERS: Final = ("etcd", *BUILDS)
ERRORS: Final = (NotServedError, NotInstalledError, Missing, RefusedError, CallFailedError, OSError, RuntimeError)

Wanted = set[tuple[str, str]]  # system, measurement


def wanted(rows: list[Row], builds: Sequence[str]) -> Wanted:
    """The measurements that these rows need."""
    return {(system, row.measure) for row in rows for system in (row.peer, *builds) if system}


def schedule(stages: Mapping[str, Stage]) -> list[tuple[str, int]]:
    """Return each stage with each of its rounds. All first rounds come first, so a row's rounds are minutes apart."""
    rounds = [(name, number) for name, stage in stages.items() for number in range(stage.rounds)]
    return sorted(rounds, key=lambda pair: pair[1])


@asynccontextmanager
async def staged(
    stage: Stage, system: str, code: Path, effort: Effort, flags: Sequence[str] = ()
) -> AsyncIterator[Scene]:
    """Yield a new cluster that is prepared as the stage says."""
    if stage.has_user:
        flags = [*flags, "--bcrypt-cost=4"]  # logins come before the measurement, and would only delay it
    members = cluster(system, code=code, tls=stage.has_user, round_trip_ms=stage.round_trip_ms, flags=flags)
    async with members as started:
        scene = Scene(*started, effort)
        if stage.seeded:
            await seed(scene, effort.seed)
        if stage.has_user:
            await scene.members.enable_auth()
        yield scene


class Runner:
    """`run()` gives `keep` the results of each round of a measurement: one for each turn, or a system's failure."""

    def __init__(self, effort: Effort, keep: Callable[[list[Result]], None], progress: Progress) -> None:
        self._effort = effort
        self._keep = keep
        self._progress = progress

    async def run(self, needed: Wanted, stages: Mapping[str, Stage], first_round: int = 0) -> None:
        """The number of a round decides the order of its systems."""
        for stage, number in schedule(stages):
            todo = {pair for pair in needed if MEASURES[pair[1]].stage == stage}
            if todo:
                self._progress.stage(stage, first_round + number + 1)
                await self._round(stages[stage], first_round + number, todo)

    async def _round(self, stage: Stage, number: int, todo: Wanted) -> None:
        effort = replace(self._effort, seconds=stage.seconds, warm_up=stage.seconds / 5)
        # Each round has another system in the middle, where every turn inherits the background work of a neighbour.
        systems = deque(sorted({system for system, _ in todo}))
        systems.rotate(number)
        if number // len(systems) % 2:  # some stages have only one turn
            systems.reverse()
        async with AsyncExitStack() as running:
            scenes = await _clusters(running, stage, systems, effort)
            for name in MEASURES:
                if sides := [system for system in systems if (system, name) in todo]:
                    figures = await self._measure(name, {side: scenes.get(side) for side in sides}, effort, stage.turns)
                    about = {"measure": name, "round": number, "time": time.time(), "effort": asdict(effort)}
                    results = [
                        {**about, "system": side, "turn": turn, **numbers}
                        for side in sides
                        for turn, numbers in enumerate(figures[side])
                    ]
                    self._keep(results)
                    self._progress.summarize(results)

    async def _measure(
        self, name: str, scenes: Mapping[str, Scene | Exception | None], effort: Effort, turns: int
    ) -> dict[str, list[Numbers]]:
        """Return the figures of each system's turns. A system that fails drops out, and has only its failure."""
        failures: dict[str, list[Numbers]] = {}

        async def guarded(system: str, turn: Turn) -> Numbers:
            self._progress.begin(system, name)
            if system in failures:
                return {}
            try:
                numbers = await turn()
                if isinstance(scene := scenes[system], Scene):
                    await scene.check_leader()
            except ERRORS as error:
                failures[system] = [_failure(error)]
                return {}
            return numbers

        async with AsyncExitStack() as running:
            sides: dict[str, Turn] = {}
            for system, scene in scenes.items():
                try:
                    turn = await running.enter_async_context(_prepared(name, system, scene, effort))
                    sides[system] = partial(guarded, system, turn)
                except ERRORS as error:
                    failures[system] = [_failure(error)]
            figures = await alternate(sides, turns)
        return figures | failures


async def _clusters(
    running: AsyncExitStack, stage: Stage, systems: Collection[str], effort: Effort
) -> dict[str, Scene | Exception]:
    """Start the clusters of etcd and of the builds. Return each system's cluster, or why it did not start."""

    async def start(system: str) -> Scene | Exception:
        kind = "kvstore" if system in BUILDS else system
        try:
            return await running.enter_async_context(staged(stage, kind, BUILDS.get(system, ROOT), effort))
        except ERRORS as error:
            return error

    async with asyncio.TaskGroup() as group:
        starts = {system: group.create_task(start(system)) for system in systems if system in CLUSTERS}
    return {system: task.result() for system, task in starts.items()}


def _prepared(name: str, system: str, scene: Scene | Exception | None, effort: Effort) -> Prepared:
    if isinstance(scene, Exception):
        raise scene
    measure = MEASURES[name]
    if scene is not None:
        return measure.prepare(scene)
    assert measure.prepare_peer is not None, f"{name} cannot measure {system}"
    return measure.prepare_peer(effort)


def _failure(error: Exception) -> Numbers:
    kinds = {NotServedError: "not_served", Missing: "not_installed", NotInstalledError: "not_installed"}
    return {kinds.get(type(error), "refused"): str(error) or type(error).__name__}
