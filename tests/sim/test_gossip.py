"""Runs some seeds of the gossip simulation, and checks that it finds two known bugs.

`python -m tests.sim.mutants` tries them all.
"""

import pytest

from tests.sim.gossip.seeds import run
from tests.sim.mutants.mutant import hunt, load_all
from tests.support.seed import tiered


@pytest.mark.parametrize("seed", tiered(range(1, 9), in_ci=8))
def test_seed_has_no_violation(seed: int) -> None:
    violation, _ = run(seed)
    assert not violation, f"{violation}\nrepro: python -m tests.sim.gossip {seed}"


def test_simulation_is_deterministic() -> None:
    assert run(3) == run(3)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["S-82", "S-83"])
def test_simulation_finds_a_known_bug(scenario: str) -> None:
    [mutant] = [mutant for mutant in load_all() if mutant.scenario == scenario]
    assert hunt(mutant, 10).seed
