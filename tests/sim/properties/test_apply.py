"""Fixed seeds of the property test of apply, one for each kind of store. Its command line tries new ones."""

import subprocess
import sys

import pytest

from tests.sim.mutants.mutant import ROOT
from tests.sim.properties.apply.run import STEPS
from tests.support.seed import tries_all

# A request to a store that a seed has filled can take seconds, so only `make test-all` runs all steps of every seed.
SEEDS = [  # add any seed that finds a bug, with STEPS
    pytest.param(4, 30, id="short"),
    pytest.param(2, STEPS, id="empty", marks=pytest.mark.slow),
    pytest.param(1, 40, id="large values", marks=pytest.mark.slow),
    pytest.param(3, 40, id="many keys", marks=pytest.mark.slow),
    pytest.param(5, 40, id="many tasks", marks=pytest.mark.slow),
]


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("seed", "steps"), SEEDS)
def test_all_members_reach_the_same_state_from_random_requests(seed: int, steps: int) -> None:
    command = [
        sys.executable,
        "-m",
        "tests.sim.properties.apply",
        str(seed),
        *([] if tries_all() else [f"--steps={steps}"]),
    ]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert " 0 entries" not in done.stdout
