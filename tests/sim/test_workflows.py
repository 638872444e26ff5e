"""Runs a small seed of the simulation of workflows.

`make sim WHAT=workflows` simulates 10,000 runs, and `make mutants ARGS=W-` checks that the simulation finds known bugs.
"""

import pytest

from tests.sim.workflows.plan import RUNS, run

SEED = 14  # has all four main faults
FEW = 12


@pytest.mark.slow
def test_few_runs_have_no_violation_and_the_same_trace_twice() -> None:
    outcome = run(SEED, runs=FEW)
    assert outcome.ok, outcome.violation
    assert outcome.runs == FEW
    assert all(outcome.injected[fault] for fault in ("crash", "partition", "worker_killed", "worker_stalled"))
    assert run(SEED, runs=FEW).hash == outcome.hash


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 4))
def test_seed_has_no_violation(seed: int) -> None:
    outcome = run(seed)
    assert outcome.ok, f"{outcome.violation}\nrepro: make sim WHAT=workflows SEED={seed} ARGS=--trace"
    assert outcome.runs == RUNS
