"""Runs the measurements round by round, and stores each result at once, so that Ctrl-C loses no result.

The systems take turns, so that a slow minute of the machine affects all of them.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import asdict
from typing import Any, Final

from bench import peer
from bench.channel import CallFailedError
from bench.clusters import COMMANDS, NotServedError, cluster
from bench.external import NotInstalledError
from bench.measure import Effort, RefusedError, Scene, seed
from bench.progress import Progress
from bench.rows import IN_FLIGHT, MEASURES, STAGES, Measure, Row
from bench.tasks import race
from bench.topics.race import nats
from tests.compat.clients.programs import Missing

SYSTEMS: Final = ("nats", "etcd", "kvstore", "pysyncobj", "celery", "rq")  # NATS first: it sets the load of topics

Result = dict[str, Any]
Wanted = set[tuple[str, str]]  # system, measurement


def wanted(rows: list[Row], only: str | None = None) -> Wanted:
    """The measurements that these rows need."""
    found = {(system, row.measure) for row in rows for system in (row.other, "kvstore")}
    return {(system, name) for system, name in found if only in (None, system)}


class Runner:
    """`run()` collects the results in `results`, and gives each to `keep`."""

    def __init__(self, effort: Effort, keep: Callable[[Result], None], progress: Progress) -> None:
        self._effort = effort
        self._keep = keep
        self._progress = progress
        self.results: list[Result] = []
        self._round = 0
        self._turn = asyncio.Lock()  # fair, so the systems alternate

    async def run(self, needed: Wanted, rounds: int) -> None:
        for number in range(rounds):
            await self._play(number, rounds, needed)

    async def _play(self, number: int, rounds: int, needed: Wanted) -> None:
        self._round = number
        self._progress.round(number + 1, rounds)
        for stage in STAGES:
            beside = []
            for system in SYSTEMS:
                todo = [
                    one
                    for one in MEASURES.values()
                    if one.stage == stage and (system, one.name) in needed and not (one.once and number)
                ]
                if todo and system in COMMANDS and STAGES[stage].seeded:
                    beside.append((system, todo))
                elif todo:
                    served = system in COMMANDS
                    await (self._scene(stage, system, todo) if served else self._elsewhere(system, todo))
            # Small clusters cost next to nothing while they wait, so these take turns row by row.
            async with asyncio.TaskGroup() as group:
                for system, todo in beside:
                    group.create_task(self._scene(stage, system, todo))

    async def _scene(self, name: str, system: str, todo: list[Measure]) -> None:
        stage = STAGES[name]
        if stage.first and stage.first not in {one.name for one in todo}:
            todo = [MEASURES[stage.first], *todo]
        try:
            async with AsyncExitStack() as running:
                async with self._turn:
                    self._progress.begin(system, f"starting ({name})")
                    members = cluster(system, size=stage.size, tls=stage.tls, delays_ms=stage.delays_ms)
                    scene = Scene(*await running.enter_async_context(members), self._effort)
                    if stage.seeded:
                        await seed(scene, self._effort.seed)
                for one in todo:
                    async with self._turn:
                        self._progress.begin(system, one.name)
                        await self._one(system, one, scene)
                async with self._turn:
                    await running.aclose()
        except (NotServedError, Missing, RefusedError, CallFailedError, OSError, RuntimeError, TimeoutError) as error:
            kind = {NotServedError: "not_served", Missing: "not_installed"}.get(type(error), "refused")
            for one in todo:
                if not self._has(system, one):
                    self._add(system, one.name, {kind: str(error) or type(error).__name__})

    async def _one(self, system: str, one: Measure, scene: Scene) -> None:
        try:
            numbers = await one.run(scene)
        except NotInstalledError as error:
            numbers = {"not_installed": str(error)}
        except (RefusedError, CallFailedError, OSError, RuntimeError, TimeoutError) as error:
            numbers = {"refused": str(error) or type(error).__name__}
        self._add(system, one.name, numbers)

    async def _elsewhere(self, system: str, todo: list[Measure]) -> None:
        """Run measurements on a system that does not have etcd's API."""
        for one in todo:
            self._progress.begin(system, one.name)
            try:
                if system == "pysyncobj":
                    numbers = await peer.puts(self._effort, in_flight=IN_FLIGHT[one.name])
                elif system == "nats":
                    numbers = await nats(self._effort)
                else:
                    numbers = await race.others(system, self._effort)
            except NotInstalledError as error:
                numbers = {"not_installed": str(error)}
            except (RefusedError, OSError, TimeoutError) as error:
                numbers = {"refused": str(error) or type(error).__name__}
            self._add(system, one.name, numbers)

    def _has(self, system: str, one: Measure) -> bool:
        return any(
            (found["system"], found["measure"], found["round"]) == (system, one.name, self._round)
            for found in self.results
        )

    def _add(self, system: str, name: str, numbers: dict[str, Any]) -> None:
        result = {
            "measure": name,
            "system": system,
            "round": self._round,
            "time": time.time(),
            "effort": asdict(self._effort),
            **numbers,
        }
        self.results.append(result)
        self._keep(result)
        self._progress.finished(result)
