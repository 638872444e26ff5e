"""The settings that a seed determines, and the function that runs one seed."""

from dataclasses import replace
from functools import partial
from typing import Final

from raft.testing.loop import MILLISECOND
from tests.sim.member import plan
from tests.sim.member.nemesis import draw_faults
from tests.sim.member.options import DIRECTED_RATES, Options, draw
from tests.sim.workflows.phases import WorkflowPhases

RUNS: Final = 100  # the runs of a seed that must complete; a tenth as many are cancelled in addition
SECONDS: Final = 10.0  # the duration of the fault phase, in virtual time
_ALWAYS: Final = {"crash": 0.3, "partition": 0.3}  # the faults that every seed has, per second
_NEVER: Final = ("clock_rate", "wall_jump", *DIRECTED_RATES)


def draw_options(seed: int) -> Options:
    """Return the member level's options with correct clocks, so that timers can be checked against the true time."""
    options = draw(seed, SECONDS)
    return replace(
        options,
        members=3,
        fault_rates={kind: rate for kind, rate in options.fault_rates.items() if kind not in _NEVER} | _ALWAYS,
        clock_error=0.0,
        wrong_clock=0,
        ttls=True,  # selects correct wall clocks; see `Options.is_time_steady`
        voters=0,
        # These save CPU time. The member level varies them.
        client_grain=50 * MILLISECOND,
        heartbeat_ms=100,
        election_ms=500,
        encoded=False,
        snapshot_count=max(options.snapshot_count, 50),
        slice_steps=1000,
        segment_bytes=65536,
        cache_bytes=1 << 20,
        piece_bytes=65536,
        large_bytes=4096,
    )


def run(seed: int, trace: list[str] | None = None, runs: int = RUNS) -> plan.Outcome:
    options = draw_options(seed)
    return plan.run(plan.Plan(options, draw_faults(options)), trace, partial(WorkflowPhases, runs=runs))
