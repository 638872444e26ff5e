"""Plan: the options, faults and requests of one run. A seed generates it; parts can be dropped to shrink a failure."""

import gc
import traceback
from collections import Counter
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from raft.runtime import Runtime
from tests.sim.raft.clock import SECOND
from tests.sim.raft.nemesis import Fault, Nemesis, draw_faults
from tests.sim.raft.options import Options, draw
from tests.sim.raft.trace import Trace
from tests.sim.raft.workload import Request, draw_requests
from tests.sim.raft.world import World

SECONDS: Final = 40.0  # the virtual time during which there are faults
# What it means if an assertion fails in one of these functions, or in what it calls
_BROKEN: Final = {
    "invariants.check": "a node's state is inconsistent, or a term has two leaders",
    "invariants._check_configurations": "a node's configurations do not follow from each other",
    "invariants._check_leader": "a leader's record of its log or of its followers is wrong",
    "invariants.check_delta": "a node has taken back its term, its vote or its progress",
    "invariants.promised": "a node has promised something that is not on its disk yet",
    "invariants.voted": "a node has voted twice in one term",
    "invariants.applied": "two nodes have applied different entries at one index",
    "invariants.installed": "a node has installed a snapshot that differs from the committed log",
    "invariants._check_leader_completeness": "a leader lacks a committed entry",
    "invariants._check_log_matching": "two logs agree on an entry, but not on those before it",
    "invariants._check_committed": "two nodes have committed different entries at one index",
    "invariants._check_durable": "a committed entry is not on the disks of a majority",
    "checker.applied_state": "two nodes' states differ at one index",
    "checker.elected": "a leader was elected without a quorum",
    "checker.configured": "two successive configurations have quorums that do not overlap",
    "checker.compacts": "a log was compacted beyond the durable state",
    "checker.bounds": "a node's memory has exceeded its limit",
    "checker.append_bounds": "an append has exceeded its size limit",
    "disk._recovered": "the log after a crash is not what was saved",
    "disk._follow_compaction": "the log has lost its configuration in a compaction",
    "process.start": "a restarted node's log does not fit its state",
    "history.written": "a write was ordered before one that had already completed",
    "history.confirmed": "a read was stale",
    "history.check": "a register is not linearizable",
    "world.recover": "the cluster has not recovered after the faults",
}


@dataclass(frozen=True)
class Plan:
    options: Options
    faults: list[Fault]
    requests: list[Request]
    off: tuple[str, ...] = ()  # fault classes that were switched off

    @classmethod
    def of(cls, seed: int, seconds: float = SECONDS) -> Plan:
        options = draw(seed, seconds)
        return cls(options, draw_faults(options), draw_requests(options))

    def until(self, time: int) -> Plan:
        """Return this plan without the faults and requests after `time`."""
        return replace(
            self,
            options=replace(self.options, safety=time),
            faults=[fault for fault in self.faults if fault.at <= time],
            requests=[request for request in self.requests if request.at <= time],
        )

    def salted(self, salt: int) -> Plan:
        """The same schedule with other random numbers."""
        return replace(self, options=replace(self.options, salt=salt))

    def without(self, name: str) -> Plan:
        return replace(self, options=self.options.without(name), off=(*self.off, name))


@dataclass(frozen=True)
class Outcome:
    seed: int
    seconds: float  # simulated
    real_seconds: float
    events: int
    commits: int
    answered: int
    unknown: int
    hash: int  # a hash of everything that has happened in the run
    injected: Counter[str]
    marks: Counter[str]
    violation: str  # "" when there is none
    signature: str  # where the violation was detected; failures with equal signatures count as the same
    at: int  # virtual time of the end

    @property
    def ok(self) -> bool:
        return not self.violation


def run(plan: Plan, trace: Trace | None = None, *, safety_only: bool = False) -> Outcome:
    """Run the plan to its end or to the first violation. `safety_only` skips the final check of recovery."""
    clock = Runtime().clock
    begin = clock()
    collects = gc.isenabled()
    gc.disable()  # safe, because a run is short and creates few reference cycles
    try:
        world = World(plan.options, trace)
        nemesis = Nemesis(world, plan.faults)
        world.schedule(plan.requests)
        violation = signature = ""
        try:
            world.clock.run(plan.options.safety)
            if not safety_only:
                nemesis.stop()
                world.recover()
        except Exception as error:
            violation, signature = _describe(error)
            if trace is not None:
                world.note("violation", violation.splitlines()[0])
    finally:
        if collects:
            gc.enable()
    return Outcome(
        plan.options.seed,
        world.clock.now / SECOND,
        (clock() - begin) / 1e9,
        world.clock.events,
        world.checker.commit_index,
        world.history.answered_count,
        world.history.unknown,
        world.hash,
        world.injected,
        world.marks.counts,
        violation,
        signature,
        world.clock.now,
    )


def _describe(error: Exception) -> tuple[str, str]:
    frames = traceback.extract_tb(error.__traceback__)
    last = frames[-1]
    where = " < ".join([f"{frame.name}:{frame.lineno}" for frame in reversed(frames[-4:])])
    checks = (
        [f"{Path(frame.filename).stem}.{frame.name}" for frame in frames] if isinstance(error, AssertionError) else []
    )
    broken = next(
        (_BROKEN[check] for check in reversed(checks) if check in _BROKEN),
        "a node has failed an assertion, or has raised an exception",
    )
    return f"{broken}\n{type(error).__name__}: {error}\n  in {where}", f"{type(error).__name__} in {last.name}"
