"""Plan: the options and faults of one simulation. A seed gives a full plan, and shrinking a failure removes parts."""

import gc
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from raft.testing.loop import SECOND
from tests.sim.member.nemesis import Fault, draw_faults
from tests.sim.member.options import Options, draw, with_all_features
from tests.sim.member.phases import Phases, Violation
from tests.sim.member.world import World

SECONDS: Final = 15.0  # the duration of the fault phase, in virtual time
# Where the data directories go. Each holds only two small real files: the identity and the lock.
_MEMORY: Final = Path("/dev/shm")


@dataclass(frozen=True)
class Plan:
    options: Options
    faults: list[Fault]
    off: tuple[str, ...] = ()

    @classmethod
    def of(cls, seed: int, seconds: float = SECONDS, *, all_features: bool = False) -> "Plan":
        options = with_all_features(draw(seed, seconds)) if all_features else draw(seed, seconds)
        return cls(options, draw_faults(options))

    def without(self, name: str) -> "Plan":
        return replace(
            self,
            options=self.options.without(name),
            faults=[fault for fault in self.faults if fault.kind != name],
            off=(*self.off, name),
        )

    def only(self, numbers: set[int]) -> "Plan":
        return replace(self, faults=[fault for fault in self.faults if fault.number in numbers])


@dataclass(frozen=True)
class Outcome:
    seed: int
    seconds: float  # simulated
    real_seconds: float
    turns: int
    commits: int
    requests: int
    unknown: int
    watches: int
    hash: int
    injected: Counter[str]
    marks: Counter[str]
    violation: str
    runs: int = 0  # workflow runs

    @property
    def ok(self) -> bool:
        return not self.violation


def run(plan: Plan, trace: list[str] | None = None, phases: Callable[[World, list[Fault]], Phases] = Phases) -> Outcome:
    begin = time.perf_counter()
    collects = gc.isenabled()
    gc.disable()  # garbage collection at arbitrary times would break determinism
    path = Path(tempfile.mkdtemp(prefix="sim-", dir=_MEMORY if _MEMORY.is_dir() else None))
    try:
        world = World(plan.options, path, trace)
        violation = ""
        try:
            phases(world, plan.faults).run()
        except Violation as error:
            violation = str(error)
        operations = world.history.operations
        return Outcome(
            plan.options.seed,
            world.loop.now / SECOND,
            time.perf_counter() - begin,
            world.loop.turns,
            max(world.log, default=0),
            sum([1 for one in operations if one.outcome.value == "ok"]),
            sum([1 for one in operations if one.outcome.value == "unknown"]),
            len(world.watches),
            world.hash,
            world.injected,
            world.marks,
            violation,
            world.runs,
        )
    finally:
        shutil.rmtree(path, ignore_errors=True)
        del world
        gc.collect()
        if collects:
            gc.enable()
