"""Counts the mutants of raft/core that are detected by trace validation alone."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.raft.spec import spin
from tests.sim.mutants.mutant import Mutant, load_all, mutated

# The mutants that trace validation does not reject, and why
SURVIVORS = {
    "S-19_inflight_bytes_leak": "the leader stops sending, which the specification allows",
    "S-41_lost_append_is_never_sent_again": "the leader stops sending, which the specification allows",
    "S-40_lease_outlives_a_handover": "lease reads are not specified, and are off in the traces",
    "S-40_restarted_voter_forgets_its_promise": "lease reads are not specified, and are off in the traces",
}

_VALIDATE = """
import pathlib, sys
from tests.raft.spec.traces import validate_seeds
validate_seeds(pathlib.Path(sys.argv[1]), range(1, int(sys.argv[2]) + 1), mutated=True)
"""


def core_mutants() -> list[Mutant]:
    return [mutant for mutant in load_all() if any(file.startswith("raft/core/") for file in mutant.files)]


def first_rejection(program: Path, mutant: Mutant, last_seed: int) -> str:
    """Return how the first of the mutant's traces is rejected, or "" if all are accepted."""
    with mutated(mutant) as root:
        shutil.copytree(spin.FOLDER, root / "tests/raft/spec", dirs_exist_ok=True)
        done = subprocess.run(
            # -O removes the assertions of the core and of the simulator.
            [sys.executable, "-O", "-c", _VALIDATE, program, str(last_seed)],
            cwd=root,
            env={**os.environ, "PYTHONPATH": str(root)},
            capture_output=True,
            text=True,
            check=False,
        )
    if done.returncode:
        raise RuntimeError(f"{mutant.name}: {done.stderr}")
    verdict = done.stdout.splitlines()[-1]
    return verdict if " is rejected " in verdict else ""
