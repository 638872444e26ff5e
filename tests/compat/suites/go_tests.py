"""Runs one test of a compiled Go suite, and keeps its output."""

import contextlib
import ctypes
import os
import re
import subprocess
from pathlib import Path

from tests.compat.suites.etcd_tests import PR_SET_CHILD_SUBREAPER, end_children

VERDICT = re.compile(r"^ *--- (PASS|FAIL|SKIP): (\S+) \(", re.MULTILINE)


def run(command: list[str | Path], test: str, log: Path, *, cwd: Path, seconds: int, **variables: str | Path) -> str:
    """Return the test's output, which is also in `log`. The variables are added to the test's environment."""
    log.parent.mkdir(parents=True, exist_ok=True)
    # An aborted test leaves its servers running. Adopt such orphans, so that they can be killed.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    with log.open("w") as output, contextlib.ExitStack() as stack:
        stack.callback(end_children)
        subprocess.run(
            [*command, "-test.v", f"-test.run=^{test}$", f"-test.timeout={seconds}s"],
            cwd=cwd,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            check=False,
        )
    print(f"{os.path.relpath(log)}: {verdicts(log.read_text(errors='replace'), test)[test]}", flush=True)
    return log.read_text(errors="replace")


def verdicts(output: str, test: str) -> dict[str, str]:
    """Map the test and each subtest to PASS, FAIL or SKIP. A test that did not finish counts as failed."""
    return {test: "FAIL"} | {name: word for word, name in VERDICT.findall(output)}
