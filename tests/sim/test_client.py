"""Runs the real client in the simulator. `make sim WHAT=client` runs more seeds, and `make mutants ARGS=C-` mutants."""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace

import pytest

from kvstore.common.rpcs import RPCS
from tests.sim.client.coverage import OMITTED, WRITES
from tests.sim.client.phases import ClientPhases
from tests.sim.client.plan import draw_options, run
from tests.sim.member import plan
from tests.support.seed import tiered


@pytest.mark.slow
def test_programs_send_every_writing_rpc() -> None:
    """A new writing RPC needs a story in tests/sim/client/stories.py."""
    options = replace(draw_options(2, seconds=8), members=1)
    unsent = set(WRITES)
    for seed in range(1, 10):
        outcome = plan.run(plan.Plan(replace(options, seed=seed), faults=[]), phases=ClientPhases)
        assert outcome.ok, outcome.violation
        unsent = {path for path in unsent if not outcome.marks[f"sent {path}"]}
        if not unsent:
            break
    assert not unsent
    assert set(OMITTED) <= set(RPCS)


@pytest.mark.slow
@pytest.mark.parametrize("seed", tiered([2, 3, 4, 5]))
def test_seed_has_no_violation_and_does_the_same_twice(seed: int) -> None:
    # The simulation replaces the process's random numbers, of which a thread left by another test would take some.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        first, second = process.map(trace_of, [seed, seed])
    for lines in zip(first, second, strict=True):
        assert lines[0] == lines[1]


def trace_of(seed: int) -> list[str]:
    trace: list[str] = []
    violation = run(seed, trace, seconds=6).violation
    assert not violation, violation
    return trace
