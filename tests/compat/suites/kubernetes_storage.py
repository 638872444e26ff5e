"""Runs the storage tests of Kubernetes' API server against a real etcd, and against kvstore-etcd in its place.

    python -m tests.compat.suites.kubernetes_storage [--release 0.37.2] [--only REGEX] [--results FOLDER]

Each test runs first against etcd. It is run against kvstore if it has started a server and etcd has passed it or
one of its subtests. The exit code is 1 if either server fails a test.

Kubernetes tests its storage layer against an etcd inside the test's process. In a copy of the module, our own
`testserver.RunEtcd` starts a server program instead; the tests are unchanged. The logs are in
`build/kubernetes-storage/`. Four subtests of `TestLists` skip themselves with any server, because they do not apply
to the watch cache.
"""

import argparse
import re
import subprocess
import sys
from pathlib import Path

from tests.compat.suites import go_tests, modules
from tests.compat.suites.etcd_tests import KVSTORE_ETCD
from tests.support.figures import note_failure, note_row
from tests.support.parts import add_part_option

STARTED = "starting a server"  # printed by go/run_server.go
TEST_SECONDS = 1200


def main() -> int:
    parser = argparse.ArgumentParser(prog=f"python -m {__spec__.name}", description=__doc__.splitlines()[0])
    parser.add_argument("--release", default=modules.KUBERNETES, help="the release of k8s.io/apiserver")
    parser.add_argument("--only", default=".", help="run only the PACKAGE/TEST that match this regular expression")
    parser.add_argument("--results", type=Path, default=Path("build/kubernetes-storage"), help="where the output goes")
    add_part_option(parser)
    options = parser.parse_args()
    built = modules.storage_tests(options.release)
    etcd = modules.programs(modules.ETCD)[0] / "etcd"
    results = options.results / options.release
    rows = []
    theirs_failed = []
    ours_failed = []
    compared = 0
    for package in modules.STORAGE_PACKAGES:
        theirs = {}
        ours = {}
        for test in tests_of(built, package):
            if re.search(options.only, f"{package}/{test}") and options.part.has(test):
                found = run(built, etcd, package, test, results / "etcd")
                theirs |= found
                if "PASS" in found.values():
                    ours |= run(built, KVSTORE_ETCD, package, test, results / "kvstore")
                note_verdicts(package, found, ours)
        passed = [name for name, word in theirs.items() if word == "PASS"]
        both = [name for name in passed if ours.get(name) == "PASS"]
        compared += len(passed)
        rows.append(f"| pkg/storage/{package} | {count(list(theirs))} | {count(passed)} | {count(both)} |")
        theirs_failed += [f"{package}/{name} ({word})" for name, word in theirs.items() if word != "PASS"]
        ours_failed += [f"{package}/{name}" for name in passed if name not in both]
    print(f"\n| k8s.io/apiserver {options.release} | tests (subtests) that start a server ", end="")
    print(f"| etcd {modules.ETCD} passes | of these kvstore passes |", "|---|---|---|---|", *rows, sep="\n")
    print("\netcd does not pass:", ", ".join(theirs_failed) or "none")
    print("kvstore does not pass:", ", ".join(ours_failed) or "none")
    return 1 if ours_failed or not compared or any(name.endswith("(FAIL)") for name in theirs_failed) else 0


def note_verdicts(package: str, theirs: dict[str, str], ours: dict[str, str]) -> None:
    passed = [name for name, word in theirs.items() if word == "PASS"]
    both = [name for name in passed if ours.get(name) == "PASS"]
    for kind, is_subtest in ("tests", False), ("subtests", True):
        counts = [sum(("/" in name) == is_subtest for name in names) for names in (theirs, passed, both)]
        if any(counts):
            note_row("kubernetes-storage", [f"pkg/storage/{package}, {kind}"], counts)
    for name in passed:
        if name not in both:
            note_failure(f"{package}/{name}")


def tests_of(built: Path, package: str) -> list[str]:
    listed = subprocess.run([built / f"{package}.test", "-test.list=^Test"], capture_output=True, text=True, check=True)
    return listed.stdout.split()


def run(built: Path, server: Path, package: str, test: str, results: Path) -> dict[str, str]:
    """Return the verdicts of the test and its subtests, or none if the test starts no server."""
    log = results / package / f"{test}.log"
    sources = built / "apiserver/pkg/storage" / package
    command = [built / f"{package}.test"]
    output = go_tests.run(command, test, log, cwd=sources, seconds=TEST_SECONDS, STORAGE_SERVER=server)
    return go_tests.verdicts(output, test) if STARTED in output else {}


def count(names: list[str]) -> str:
    subtests = sum("/" in name for name in names)
    return f"{len(names) - subtests} ({subtests})"


if __name__ == "__main__":
    sys.exit(main())
