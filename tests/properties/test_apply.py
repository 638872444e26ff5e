"""Fixed seeds of the property test of apply, one for each kind of store. `make properties` tries new ones."""

import subprocess
import sys

import pytest

from tests.sim.mutants.mutant import ROOT

SEEDS = [1, 2, 3, 5]  # add any seed that finds a bug


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", SEEDS)
def test_all_members_reach_the_same_state_from_random_requests(seed: int) -> None:
    command = [sys.executable, "-m", "tests.properties.apply", str(seed)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert " 0 entries" not in done.stdout
