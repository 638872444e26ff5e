"""`python -m tests.compat.backends`: run outside suites, and print how many tests each backend passes.

A suite is an item of SUITES in a module NAME_suite.py of this package. The run fails if kvstore does not pass a test
that applies to it. A skipped test is not a passed one.
"""

import argparse
import importlib
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from fnmatch import fnmatchcase
from pathlib import Path

from tests.compat.backends.suite import ROOT, Suite, conda, prepare
from tests.support.figures import note_row

NAMES = sorted(file.stem.removesuffix("_suite") for file in Path(__file__).parent.glob("*_suite.py"))
OUTPUT = ROOT / "build/backend-tests"
OURS = "kvstore"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other arguments are passed to pytest.")
    parser.add_argument("--suite", action="append", choices=NAMES, help="the default is all of them")
    parser.add_argument("--side", action="append", help="run only this backend")
    options, arguments = parser.parse_known_args()
    is_passed = True
    for name in options.suite or NAMES:
        for number, suite in enumerate(importlib.import_module(f"{__package__}.{name}_suite").SUITES):
            folder = prepare(suite)
            print(f"\n{suite.title}", flush=True)
            for side in suite.sides:
                if side in (options.side or suite.sides):
                    log = OUTPUT / f"{name}-{number}-{side}.log"
                    is_passed &= report(suite, side, run(suite, folder, side, log, arguments), log) or side != OURS
    return 0 if is_passed else 1


def run(suite: Suite, folder: Path, side: str, log: Path, arguments: Sequence[str]) -> dict[str, str]:
    """Run the suite on one backend, and return the outcome of each test by its id."""
    outcomes = log.with_suffix(".tsv")
    log.parent.mkdir(parents=True, exist_ok=True)
    outcomes.write_text("")
    command = [folder / ".venv/bin/pytest", "-c", os.devnull, "--rootdir=.", "-o", "asyncio_mode=auto", "--timeout=120"]
    command += ["-p", "no:cacheprovider", "-p", f"{__package__}.outcomes", *suite.arguments, *arguments]
    with redis() if side == "redis" else nullcontext("") as url, log.open("w") as output:
        variables = {"BACKEND": side, "REDIS_URL": url, "OUTCOMES": str(outcomes), "PYTHONPATH": str(ROOT)}
        done = subprocess.run(
            command, cwd=folder, env=os.environ | variables, stdout=output, stderr=output, check=False
        )
    found = dict(line.split("\t") for line in outcomes.read_text().splitlines())
    return found if done.returncode in (0, 1) else found | {"pytest": f"exit code {done.returncode}"}


def report(suite: Suite, side: str, outcomes: dict[str, str], log: Path) -> bool:
    """Print the result of one backend, and return whether it passed all tests that apply to kvstore."""
    others = {test: outcome for test, outcome in outcomes.items() if outcome != "passed"}
    print(f"  {side:<10} passed {len(outcomes) - len(others)} of {len(outcomes)}  ({log.relative_to(ROOT)})")
    note_row("backends", [suite.title, side], [len(outcomes), len(outcomes) - len(others)])
    is_passed = bool(outcomes)
    for test, outcome in others.items():
        reasons = [reason for pattern, reason in suite.not_applicable.items() if fnmatchcase(test, f"*{pattern}")]
        if reasons and side == OURS:
            print(f"    does not apply: {test}: {reasons[0]}")
        else:
            print(f"    {outcome}: {test}")
            is_passed = False
    sys.stdout.flush()
    return is_passed


@contextmanager
def redis() -> Iterator[str]:
    """Run a Redis server that keeps nothing on disk, and yield its URL."""
    program = shutil.which("redis-server") or conda("redis-server") / "redis-server"
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = [program, "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            if not any("Ready to accept connections" in line for line in server.stdout or ()):
                sys.exit("redis-server did not start")
            yield f"redis://127.0.0.1:{port}"
        finally:
            server.kill()


if __name__ == "__main__":
    sys.exit(main())
