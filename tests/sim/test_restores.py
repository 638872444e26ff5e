"""Runs a few seeds of the simulation of restores, and the mutants that it must detect."""

import pytest

from tests.sim.mutants.mutant import hunt, load_all
from tests.sim.restores.world import run
from tests.support.seed import tiered


@pytest.mark.slow
@pytest.mark.parametrize("seed", tiered(range(1, 10)))
def test_seed_has_no_violation(seed):
    trace = []
    outcome = run(seed, trace)
    print(outcome, *trace, sep="\n")
    assert outcome.ok, outcome.violation


@pytest.mark.long
@pytest.mark.parametrize("mutant", [one for one in load_all() if one.level == "restores"], ids=lambda one: one.name)
def test_mutant_is_detected(mutant):
    assert hunt(mutant, 30).seed
