"""Runs a few seeds of the backup simulation.

`python -m tests.sim.backups` runs more seeds, and `python -m tests.sim.mutants B-` checks that the simulation finds
known bugs.
"""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import pytest

from tests.sim.backups.world import SECONDS, run
from tests.support.seed import seeds, tries_all

SLICE = 2 if tries_all() else 1
FAULT_SECONDS = SECONDS if tries_all() else 70


@pytest.mark.slow
@pytest.mark.parametrize("seed", [first + at for first in seeds("BACKUPS_SEED") for at in range(SLICE)])
def test_seed_has_no_violation(seed: int) -> None:
    trace: list[str] = []
    outcome = run(seed, trace, FAULT_SECONDS)
    print(outcome, *trace, sep="\n")
    assert outcome.ok, outcome.violation
    assert outcome.marks["latest"], "nothing was restored, so the run shows nothing"


@pytest.mark.slow
def test_short_seed_has_no_violation_and_the_same_trace_twice() -> None:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:  # it has no state of other tests
        first, second = process.map(partial(run, seconds=30), [4, 4])
    assert first.ok, first.violation
    assert first.hash == second.hash
