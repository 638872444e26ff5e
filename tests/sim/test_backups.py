"""Runs a few seeds of the backup simulation.

`make sim WHAT=backups` runs more seeds, and `make mutants ARGS=B-` checks that the simulation finds known bugs.
"""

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
    outcome = run(4, seconds=30)
    assert outcome.ok, outcome.violation
    assert run(4, seconds=30).hash == outcome.hash
