"""Runs the measurements stage by stage, and stores each result at once, so that Ctrl-C loses no result.

The other system and the builds of kvstore take turns, so that a slow minute of the machine affects all of them.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Final

import psutil

from bench.builds import BUILDS
from bench.channel import CallFailedError
from bench.clusters import NotServedError, cluster
from bench.external import NotInstalledError
from bench.measure import Effort, Numbers, RefusedError, Scene, seed
from bench.progress import Progress
from bench.report import FAILURES, Result
from bench.rows import MEASURES, STAGES, Row, Stage
from tests.compat.clients.programs import Missing

CLUSTERS: Final = ("etcd", *BUILDS)
ERRORS: Final = (NotServedError, NotInstalledError, Missing, RefusedError, CallFailedError, OSError, RuntimeError)
STEAL_MAX: Final = 0.1  # the share of the CPU time that the hypervisor may take during a measurement

Wanted = set[tuple[str, str]]  # system, measurement


def wanted(rows: list[Row], builds: Sequence[str]) -> Wanted:
    """The measurements that these rows need."""
    return {(system, row.measure) for row in rows for system in (*row.peers, *builds)}


def schedule(rounds: int | None) -> list[tuple[str, int]]:
    """Return each stage with each of its rounds. All first rounds come first, so a row's rounds are minutes apart."""
    turns = [(name, number) for name, stage in STAGES.items() for number in range(rounds or stage.rounds)]
    return sorted(turns, key=lambda turn: turn[1])


def is_disturbed(result: Result) -> bool:
    return bool(result.get("steal", 0) > STEAL_MAX)


def stolen_seconds() -> float:
    """The CPU time that the hypervisor has taken from this machine since its start, per core."""
    return float(getattr(psutil.cpu_times(), "steal", 0.0)) / (os.cpu_count() or 1)


def finished(results: list[Result], needed: Wanted) -> list[Result]:
    """Return the results that a resumed run keeps. If one system lacks a figure in a round, or the hypervisor has
    disturbed its measurement, all systems repeat that round.
    """
    valid = [one for one in results if not FAILURES.keys() & one and not is_disturbed(one)]
    good = {(one["system"], one["measure"], one["round"]) for one in valid}
    return [
        one
        for one in results
        if all((system, name, one["round"]) in good for system, name in needed if name == one["measure"])
    ]


@asynccontextmanager
async def staged(
    stage: Stage, system: str, code: Path, effort: Effort, flags: Sequence[str] = ()
) -> AsyncIterator[Scene]:
    """Yield a new cluster that is prepared as the stage says."""
    if stage.has_user:
        flags = [*flags, "--bcrypt-cost=4"]  # logins come before the measurement, and would only delay it
    members = cluster(system, code=code, size=stage.size, tls=stage.tls, delays_ms=stage.delays_ms, flags=flags)
    async with members as started:
        scene = Scene(*started, effort)
        if stage.seeded:
            await seed(scene, effort.seed)
        if stage.has_user:
            await scene.members.enable_auth()
        yield scene


class Runner:
    """`run()` gives each result to `keep`."""

    def __init__(self, effort: Effort, keep: Callable[[Result], None], progress: Progress) -> None:
        self._effort = effort
        self._keep = keep
        self._progress = progress
        self._round = 0
        self._code = BUILDS["plain"]

    async def run(self, needed: Wanted, rounds: int | None, done: Collection[tuple[str, int]] = ()) -> None:
        """Skip the measurements and rounds in `done`."""
        systems = {system for system, _ in needed}
        # In the topic rows, kvstore's client also drives etcd, which gets the fastest client of the run.
        self._code = BUILDS["compiled" if "compiled" in systems else "plain"]
        for stage, number in schedule(rounds):
            self._round = number
            names = [name for name, one in MEASURES.items() if one.stage == stage and (name, number) not in done]
            todo = {system: [name for name in names if (system, name) in needed] for system in systems}
            if any(todo.values()):
                self._progress.stage(stage, number + 1)
                await self._stage(stage, todo)

    async def _stage(self, stage: str, todo: dict[str, list[str]]) -> None:
        for system in sorted(todo.keys() - CLUSTERS):  # first, because NATS sets the load of the topic rows
            for name in todo[system]:
                await self._measure(system, name)
        # The order alternates, because a cluster may still be busy at the start of the next one's turn.
        systems = [system for system in (CLUSTERS[::-1] if self._round % 2 else CLUSTERS) if todo.get(system)]
        # Small clusters cost next to nothing while they wait, so these run side by side and take turns row by row.
        for group in [systems] if STAGES[stage].seeded else [[system] for system in systems]:
            await self._take_turns(stage, {system: todo[system] for system in group})

    async def _take_turns(self, stage: str, todo: dict[str, list[str]]) -> None:
        async with AsyncExitStack() as running:
            async with asyncio.TaskGroup() as starting:
                scenes = {one: starting.create_task(self._start(running, stage, one, todo[one])) for one in todo}
            for name in MEASURES:
                for system, started in scenes.items():
                    if (scene := started.result()) and (name in todo[system] or name == STAGES[stage].first):
                        await self._measure(system, name, scene)

    async def _start(self, running: AsyncExitStack, name: str, system: str, todo: list[str]) -> Scene | None:
        """Start a system's cluster. If that fails, record the failure for each of its measurements."""
        kind = "kvstore" if system in BUILDS else system
        try:
            scene = await running.enter_async_context(
                staged(STAGES[name], kind, BUILDS.get(system, self._code), self._effort)
            )
        except ERRORS as error:
            for one in todo:
                self._add(system, one, _failure(error))
            return None
        return scene

    async def _measure(self, system: str, name: str, scene: Scene | None = None) -> None:
        self._progress.begin(system, name)
        began = time.monotonic()
        stolen = stolen_seconds()
        try:
            if scene is not None:
                numbers = await MEASURES[name].run(scene)
            else:
                run_peer = MEASURES[name].run_peer
                assert run_peer is not None, f"{name} cannot measure {system}"
                numbers = await run_peer(system, self._effort)
        except ERRORS as error:
            numbers = _failure(error)
        steal = (stolen_seconds() - stolen) / (time.monotonic() - began)
        self._add(system, name, {**numbers, "steal": round(steal, 3)})

    def _add(self, system: str, name: str, numbers: Numbers) -> None:
        about = {"measure": name, "system": system, "round": self._round, "time": time.time()}
        result = {**about, "effort": asdict(self._effort), **numbers}
        self._keep(result)
        self._progress.finished(result)


def _failure(error: Exception) -> Numbers:
    kinds = {NotServedError: "not_served", Missing: "not_installed", NotInstalledError: "not_installed"}
    return {kinds.get(type(error), "refused"): str(error) or type(error).__name__}
