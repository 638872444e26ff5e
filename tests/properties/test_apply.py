"""Fixed seeds of the property test of apply, one for each kind of store. `make properties` tries new ones."""

import subprocess
import sys

import pytest

from tests.sim.mutants.mutant import ROOT

SEEDS = [1, 2, 3, 5]  # add those that have found something


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", SEEDS)
def test_every_entry_is_applied_alike(seed: int) -> None:
    command = [sys.executable, "-m", "tests.properties.apply", str(seed)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert " 0 entries" not in done.stdout
