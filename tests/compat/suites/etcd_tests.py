"""Runs etcd's end-to-end tests against a real etcd, and against kvstore-etcd in its place.

    python -m tests.compat.suites.etcd_tests [--release 3.7.4] [--only REGEX] [--results FOLDER]

The tests come from etcd's published Go module and stay outside the project. Each runs alone, first against etcd. A test
that etcd fails or skips on this machine is not run against kvstore. Each test's output is kept in the results folder.
The exit code is 1 if kvstore fails a test that differences.tsv does not explain.
"""

import argparse
import contextlib
import ctypes
import re
import shutil
import subprocess
import sys
from pathlib import Path

import psutil

from tests.compat.suites import modules
from tests.support.figures import note_failure, note_row
from tests.support.parts import add_part_option

HERE = Path(__file__).parent
KVSTORE_ETCD = Path(sys.executable).with_name("kvstore-etcd")
SUITES = ("common", "e2e")
TEST_SECONDS = 300
PR_SET_CHILD_SUBREAPER = 36
VERDICT = re.compile(r"^--- (PASS|FAIL|SKIP): (\w+) \((.+)s\)", re.MULTILINE)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.compat.suites.etcd_tests", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--release", default=modules.ETCD, help="the release of etcd and its tests")
    parser.add_argument("--only", default=".", help="run only tests matching this regular expression")
    parser.add_argument("--results", type=Path, default=Path("build/etcd-tests"), help="where the tests' output goes")
    add_part_option(parser)
    options = parser.parse_args()
    built = modules.etcd(options.release)
    results = options.results / options.release
    # An aborted test leaves its members running. Adopt such orphans, so that they can be killed.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    explained = {test for tests, _ in differences() for test in tests.split()}
    verdicts = {}
    for suite in SUITES:
        for test in tests_of(built, suite):
            if re.search(options.only, test) and options.part.has(test):
                theirs, ours = verdicts[suite, test] = run_on_both(built, suite, test, results)
                if theirs == "PASS" and ours != "PASS" and test not in explained:
                    note_failure(test)
    return report(options.release, verdicts)


def differences() -> list[list[str]]:
    return [line.split("\t") for line in (HERE / "differences.tsv").read_text().splitlines()]


def tests_of(built: Path, suite: str) -> list[str]:
    command = [built / f"{suite}.test", "-test.list=."]
    listed = subprocess.run(command, cwd=built / "tests" / suite, capture_output=True, text=True, check=True)
    return [line for line in listed.stdout.splitlines() if line.startswith("Test")]


def run_on_both(built: Path, suite: str, test: str, results: Path) -> tuple[str, str]:
    """Run a test on etcd and then on kvstore, and return both verdicts: PASS, FAIL or SKIP."""
    theirs, seconds = run(built, built / "etcd", suite, test, results / "etcd", TEST_SECONDS)
    if theirs != "PASS":
        return theirs, "SKIP"
    # The time limit is tight because some tests wait indefinitely for a line of etcd's log.
    return theirs, run(built, KVSTORE_ETCD, suite, test, results / "kvstore", 60 + 5 * seconds)[0]


def run(built: Path, server: Path, suite: str, test: str, results: Path, limit: float) -> tuple[str, float]:
    """Run a test. Return its verdict and its duration in seconds."""
    log = results / suite / f"{test}.log"
    programs = results / "bin"
    programs.mkdir(parents=True, exist_ok=True)
    for name, program in {"etcd": server, "etcdctl": built / "etcdctl", "etcdutl": built / "etcdutl"}.items():
        (programs / name).unlink(missing_ok=True)
        (programs / name).symlink_to(program.absolute())
    log.parent.mkdir(exist_ok=True)
    where = built / "tests" / suite
    for left in where.glob("*.etcd"):  # left by tests that use the default data directory
        shutil.rmtree(left)
    with log.open("w") as output, contextlib.suppress(subprocess.TimeoutExpired):
        command = [built / f"{suite}.test", f"-bin-dir={programs.absolute()}", "-test.v", f"-test.run=^{test}$"]
        how = {"cwd": where, "stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        subprocess.run(command, timeout=limit, check=False, **how)
    end_children()
    print(f"{results.name} {suite} {test}: {verdict(log, test)[0]}", flush=True)
    return verdict(log, test)


def verdict(log: Path, test: str) -> tuple[str, float]:
    """Read a test's verdict and duration from its log. A test that did not finish counts as failed."""
    found = {name: (word, float(seconds)) for word, name, seconds in VERDICT.findall(log.read_text(errors="replace"))}
    return found.get(test, ("FAIL", TEST_SECONDS))


def end_children() -> None:
    children = psutil.Process().children(recursive=True)
    for child in children:
        with contextlib.suppress(psutil.NoSuchProcess):
            child.kill()
    psutil.wait_procs(children)


def report(release: str, verdicts: dict[tuple[str, str], tuple[str, str]]) -> int:
    """Print the tables. Returns 1 if a failure is not explained, or if nothing was compared."""
    print(f"\n| etcd {release}'s tests | etcd passes | of these kvstore passes |\n|---|---|---|")
    for suite in SUITES:
        measured = [ours for (place, _), (theirs, ours) in verdicts.items() if (place, theirs) == (suite, "PASS")]
        note_row("etcd-tests", [f"tests/{suite}"], [len(measured), measured.count("PASS")])
        print(f"| tests/{suite} | {len(measured)} | {measured.count('PASS')} |")
    print("\n| kvstore does not pass | reason |\n|---|---|")
    failed = [test for (_, test), (theirs, ours) in verdicts.items() if theirs == "PASS" and ours != "PASS"]
    for tests, reason in differences():
        here = [test for test in tests.split() if test in failed]
        failed = [test for test in failed if test not in here]
        if here:
            print(f"| {', '.join(here)} | {reason} |")
    if failed:
        print(f"| {', '.join(failed)} | **not explained** |")
    lacking = [test for (_, test), (theirs, _) in verdicts.items() if theirs == "FAIL"]
    print("\netcd fails:", ", ".join(lacking) or "none")
    return 1 if failed or all(theirs != "PASS" for theirs, _ in verdicts.values()) else 0


if __name__ == "__main__":
    sys.exit(main())
