"""Runs etcd's end-to-end tests against a real etcd, and against kvstore-etcd in its place.

    python -m tests.compat.suites.etcd_tests [--release 3.7.4] [--only REGEX] [--results FOLDER]

The tests come from etcd's published Go module and stay outside the project. Each runs first against etcd. A test
that etcd fails or skips on this machine is not run against kvstore. Each test's output is kept in the results folder.
The exit code is 1 if kvstore fails a test that differences.tsv does not explain.

Two tests that need a route to the internet or a file that the module lacks are not counted. If etcd fails any other,
the job is incomplete.

The three TestWatchDelay tests measure time, so they have a job that runs alone. A few others can fail on a busy
machine; repeat their part with `ARGS="--again --slots=1"`. etcd itself may then fail TestAuthority. In
TestCtlV3ConsistentMemberList, a client must reach a member in the 100 ms between two restarts.
TestEtcdHealthyWithTinySnapshotCatchupEntries allows 30 s for 1,000 runs of etcdctl. TestMemberAdd allows 10 to 15 s
to start four members, and the cleanup of TestEtcdUnixPeers deletes a data directory without waiting for its member to
exit. TestCtlV3SerializableRead fails if it reads from a restarted member before that member has applied its last
writes again.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.compat.suites import go_tests, modules
from tests.support.figures import note_failure, note_missing, note_row
from tests.support.parts import add_part_option

HERE = Path(__file__).parent
KVSTORE_ETCD = Path(sys.executable).with_name("kvstore-etcd")
SUITES = ("common", "e2e")
TEST_SECONDS = 300
# These need a file that the module lacks, and a route to the internet.
UNRUNNABLE = ("TestEtcdExampleConfig", "TestEtcdPeerLocalAddr")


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
    verdicts = {}
    for suite in SUITES:
        for test in tests_of(built, suite):
            if re.search(options.only, test) and options.part.has(test):
                theirs, ours = verdicts[suite, test] = run_on_both(built, suite, test, results)
                note_verdicts(suite, test, theirs, ours)
    return report(options.release, verdicts)


def note_verdicts(suite: str, test: str, theirs: str, ours: str) -> None:
    if theirs == "PASS":
        note_row("etcd-tests", [f"tests/{suite}"], [1, int(ours == "PASS")])
        if ours != "PASS" and not any(test in tests.split() for tests, _ in differences()):
            note_failure(test)
    elif theirs == "FAIL" and test not in UNRUNNABLE:
        note_missing(test)  # or else a test that etcd fails by chance would leave the count unnoticed


def differences() -> list[list[str]]:
    return [line.split("\t") for line in (HERE / "differences.tsv").read_text().splitlines()]


def tests_of(built: Path, suite: str) -> list[str]:
    command = [built / f"{suite}.test", "-test.list=."]
    listed = subprocess.run(command, cwd=built / "tests" / suite, capture_output=True, text=True, check=True)
    return [line for line in listed.stdout.splitlines() if line.startswith("Test")]


def run_on_both(built: Path, suite: str, test: str, results: Path) -> tuple[str, str]:
    """Run a test on etcd and then on kvstore, and return both verdicts: PASS, FAIL or SKIP."""
    began = time.monotonic()
    theirs = run(built, built / "etcd", suite, test, results / "etcd", TEST_SECONDS)
    if theirs != "PASS":
        return theirs, "SKIP"
    # The time limit is tight because some tests wait indefinitely for a line of etcd's log.
    seconds = round(60 + 5 * (time.monotonic() - began))
    return theirs, run(built, KVSTORE_ETCD, suite, test, results / "kvstore", seconds)


def run(built: Path, server: Path, suite: str, test: str, results: Path, seconds: int) -> str:
    with tempfile.TemporaryDirectory() as folder:
        for name, program in {"etcd": server, "etcdctl": built / "etcdctl", "etcdutl": built / "etcdutl"}.items():
            Path(folder, name).symlink_to(program)
        sources = shutil.copytree(built / "tests", Path(folder, "tests"))  # some tests write into their folder
        command = [built / f"{suite}.test", f"-bin-dir={folder}"]
        output = go_tests.run(command, test, results / suite / f"{test}.log", cwd=sources / suite, seconds=seconds)
    return go_tests.verdicts(output, test)[test]


def report(release: str, verdicts: dict[tuple[str, str], tuple[str, str]]) -> int:
    """Print the tables. Returns 1 if a failure is not explained, or if nothing was compared."""
    print(f"\n| etcd {release}'s tests | etcd passes | of these kvstore passes |\n|---|---|---|")
    for suite in SUITES:
        measured = [ours for (place, _), (theirs, ours) in verdicts.items() if (place, theirs) == (suite, "PASS")]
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
