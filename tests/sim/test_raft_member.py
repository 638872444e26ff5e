"""Runs a few seeds of the simulation of raft.Member, and the mutants that it must detect."""

import pytest

from tests.sim.mutants.mutant import hunt, load_all
from tests.sim.raft_member.world import run
from tests.support.seed import tiered


@pytest.mark.slow
@pytest.mark.parametrize("seed", tiered(range(1, 30)))
def test_seed_has_no_violation(seed):
    outcome = run(seed)
    assert (outcome.violation, outcome.commits > 100) == ("", True)


@pytest.mark.long
@pytest.mark.parametrize("mutant", [one for one in load_all() if one.level == "raft_member"], ids=lambda one: one.name)
def test_mutant_is_detected(mutant):
    assert hunt(mutant, 60).seed
