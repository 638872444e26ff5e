"""Fixed seeds of the property test of apply, one for each kind of store. `make properties` tries new ones."""

import subprocess
import sys

import pytest

from tests.sim.mutants.mutant import ROOT
from tests.support.seed import tries_all

SEEDS = [2]  # add any seed that finds a bug
# These seeds fill the store with large values, many keys and many tasks. A single request to such a store can take
# seconds, so only `make test-all` runs all of their steps.
LARGE_STORE_SEEDS = [1, 3, 5]
LARGE_STORE_STEPS = 40


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", sorted({*SEEDS, *LARGE_STORE_SEEDS}))
def test_all_members_reach_the_same_state_from_random_requests(seed: int) -> None:
    command = [sys.executable, "-m", "tests.properties.apply", str(seed)]
    if seed not in SEEDS and not tries_all():
        command.append(f"--steps={LARGE_STORE_STEPS}")
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert " 0 entries" not in done.stdout
