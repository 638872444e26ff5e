"""Runs one test of a compiled Go suite, and keeps its output."""

import os
import re
import subprocess
from pathlib import Path

# The tests have fixed ports. In namespaces, a test reaches only its own servers and leaves no process.
ISOLATED = ["unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"]
# The shell stays as process 1, which a test's own signals could not kill.
WITH_LOOPBACK = ["sh", "-c", 'ip link set lo up && "$@"; exit', "sh"]
VERDICT = re.compile(r"^ *--- (PASS|FAIL|SKIP): (\S+) \(", re.MULTILINE)


def run(command: list[str | Path], test: str, log: Path, *, cwd: Path, seconds: int, **variables: str | Path) -> str:
    """Return the test's output, which is also in `log`. The variables are added to the test's environment."""
    log.parent.mkdir(parents=True, exist_ok=True)
    with log.open("w") as output:
        subprocess.run(
            [*ISOLATED, *WITH_LOOPBACK, *command, "-test.v", f"-test.run=^{test}$", f"-test.timeout={seconds}s"],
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
