"""Plan: the workloads, faults and settings that a seed draws. Most seeds have only a few (swarm testing)."""

import time
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Final

from raft.testing.loop import SECOND
from tests.sim.member import raw
from tests.sim.member.environment import Violation
from tests.sim.member.faults.nemesis import MEMBER_FAULTS, PROGRAM_FAULTS, Fault
from tests.sim.member.options import CONDITIONS, Options, draw
from tests.sim.member.phases import Phases
from tests.sim.member.restarts.workload import HARMLESS, Restarts
from tests.sim.member.world import new_world
from tests.sim.raft.rng import SimRng
from tests.support import workloads as programs
from tests.support.workloads.base import Workload

SECONDS: Final = 15.0  # the duration of the faults, in virtual time
WORKLOADS: Final = {
    **{name: programs.load(name, home.__name__) for home in (programs, raw) for name in home.NAMES},
    Restarts.name: Restarts,
}
KINDS: Final = (*CONDITIONS, *MEMBER_FAULTS, *PROGRAM_FAULTS)
_RESTARTS_SHARE: Final = 0.2  # of the seeds
_GENTLE: Final = {"gentle", "users", "pruning", "slow_link", "small_limits", "burst", "compaction", "kill_program"}


@dataclass(frozen=True)
class Plan:
    seed: int
    workloads: tuple[str, ...]
    kinds: frozenset[str]
    seconds: float = SECONDS
    skipped: frozenset[int] = frozenset()  # the numbers of the faults that shrinking has removed

    @classmethod
    def of(
        cls,
        seed: int,
        seconds: float = SECONDS,
        workloads: Sequence[str] = (),
        on: Collection[str] = (),
        off: Collection[str] = (),
    ) -> Plan:
        """Draw a plan. The arguments override what the seed says."""
        chosen = [WORKLOADS[name] for name in workloads] or _draw_workloads(seed, set(on))
        if Restarts in chosen:
            return cls(seed, (Restarts.name,), frozenset((_draw_kinds(seed) | set(on)) & HARMLESS - set(off)), seconds)
        required = {*on, *(kind for workload in chosen for kind in workload.requires)}
        excluded = {*off, *(kind for workload in chosen for kind in workload.excludes)}
        kinds = (_draw_kinds(seed) - excluded) | required
        if "gentle" in kinds and required <= _GENTLE:
            kinds = (kinds & _GENTLE) | ({"burst", "slow_link"} - excluded)
        else:
            kinds.discard("gentle")
        if "wrong_clock" in kinds:
            kinds.discard("skew")
        return cls(seed, tuple(workload.name for workload in chosen), frozenset(kinds - set(off)), seconds)

    @property
    def options(self) -> Options:
        options = draw(self.seed, self.kinds)
        return Restarts.vary(options) if Restarts.name in self.workloads else options

    @property
    def faults(self) -> list[Fault]:
        """Each kind has its own random numbers, so leaving one out does not move the others."""
        faults = []
        for position, (kind, count_max) in enumerate((MEMBER_FAULTS | PROGRAM_FAULTS).items()):
            rng = SimRng(self.seed, f"schedule {kind}")
            for count in range(rng.between(1, count_max) if kind in self.kinds else 0):
                faults.append(Fault(self.seconds * rng.random(), 10 * position + count, kind))
        return sorted(fault for fault in faults if fault.number not in self.skipped)


def _draw_workloads(seed: int, required: set[str]) -> list[type[Workload]]:
    if required <= HARMLESS and SimRng(seed, "restarts").chance(_RESTARTS_SHARE):
        return [Restarts]
    rng = SimRng(seed, "workloads")
    chosen: list[type[Workload]] = []
    excluded: set[str] = set()
    count = rng.choice([1, 1, 1, 2, 2, 3])
    while len(chosen) < count:
        workload = WORKLOADS[rng.choice(rng.choice([programs, programs, raw]).NAMES)]
        if workload not in chosen and (required | workload.requires).isdisjoint(excluded | workload.excludes):
            chosen.append(workload)
            required |= workload.requires
            excluded |= workload.excludes
    return chosen


def _draw_kinds(seed: int) -> set[str]:
    rng = SimRng(seed, "kinds")
    return {
        *(kind for kind, share in CONDITIONS.items() if rng.chance(share)),
        *rng.sample(list(MEMBER_FAULTS), rng.choice([1, 2, 3, 4, 7])),
        *rng.sample(list(PROGRAM_FAULTS), rng.choice([1, 2, 3, 4])),
        *["time_jump"] * rng.chance(0.2),  # nothing else reaches what takes minutes
    }


@dataclass(frozen=True)
class Outcome:
    seed: int
    violation: str
    seconds: float = 0.0  # simulated, without the jumps of time
    real_seconds: float = 0.0  # of CPU time
    commits: int = 0
    hash: int = 0
    injected: Counter[str] = field(default_factory=Counter)
    marks: Counter[str] = field(default_factory=Counter)

    @property
    def ok(self) -> bool:
        return not self.violation


def run(plan: Plan, trace: list[str] | None = None) -> Outcome:
    began = time.process_time()
    violation = ""
    with new_world(plan.options, trace) as world:
        try:
            world.run(Phases(world, [WORKLOADS[name] for name in plan.workloads]).run(plan.faults, plan.seconds))
        except Violation as error:
            violation = str(error)
    seconds = (world.loop.now - world.jumped) / SECOND
    spent = time.process_time() - began
    return Outcome(plan.seed, violation, seconds, spent, len(world.log), world.hash, world.injected, world.marks)
