"""`python -m tests.compat.celery`: run Celery's own integration tests on Redis and on kvstore, and compare them.

The run fails unless kvstore passes 95 % of the tests that Redis passes, and each other one has a reason.

It runs `t/integration` of Celery 5.7.0's source package. Each of its parallel shards has its own servers in a network
namespace, and the logs are in `build/celery-tests/`.

The tests are unchanged. About a hundred of them run only if the backend's name begins with `redis`, mostly because
their tasks take notes in Redis. So our backend gets such a name, and the tests get a Redis for their notes. Left out
on both sides are the tests for Azure, three slow ones that use no broker, and those that connect to an address at
which they expect no server.
"""

import argparse
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path

from tests.compat.backends.suite import ROOT, Source, Suite, conda, prepare
from tests.compat.suites.go_tests import ISOLATED
from tests.support.figures import note_row

OUTPUT = ROOT / "build/celery-tests"
TARGET = 0.95
INSPECTS_REDIS = "looks for the backend's keys or subscriptions in Redis"
SUITE = Suite(
    title="Celery 5.7.0",
    requirements=[
        "celery[redis]==5.7.0",
        "Django~=5.2",
        "SQLAlchemy~=2.0",
        "pydantic~=2.14",
        "kombu==5.7.0",
        "pytest==9.1.1",
        "pytest-rerunfailures==16.7",
    ],
    sources=[Source("celery", "5.7.0", "6a5dfcf6662287204f009a02002b9e66c83d4105e47ebabdc7079108772fc6f0")],
    arguments=[
        "--verbose",
        "--tb=short",
        "--timeout=120",
        "--force-reruns=1",  # instead of five
        "-pno:cacheprovider",
        "-pcelery.contrib.pytest",
        "--ignore=t/integration/test_backend.py",  # for Azure
        "--ignore=t/integration/test_mem_leak_in_exception_handling.py",  # slow, and uses no broker
        # These use neither side: they connect to addresses at which they expect no server.
        "--deselect=t/integration/test_worker.py::test_run_worker",
        "--ignore=t/integration/test_request_backend_down.py",
    ],
    sides=["redis", "kvstore"],
    not_applicable={
        "test_Inspect::test_scheduled": "expects a countdown in the worker's memory",
        "test_connection_recovery.py::*": "skips itself: it blocks the sockets of Redis's transport",
        "test_fixture_teardown_releases_backend_connections": "skips itself: it counts the sockets of Redis's backend",
        "test_chord::test_chord_on_error": INSPECTS_REDIS,
        "test_asyncresult_*_cancels_subscription": INSPECTS_REDIS,
        "test_redis_backend.py::test_failure_expires": INSPECTS_REDIS,
        "test_redis_backend.py::test_chord_*": INSPECTS_REDIS,
        "test_redis_backend.py::test_pubsub_*": INSPECTS_REDIS,
        "test_decode_responses_disables_compression": "tests a parameter of Redis's URL",
        "test_mutable_errback_*_multiple_on_body_failure*": "a race: it waits for only the first of 42 errbacks",
        "test_replaced_task_nesting_level_0": "a race: it fails if the worker has the task before `delay` returns",
    },
)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other arguments are passed to pytest.")
    parser.add_argument("--shards", type=int, default=8, help="how many run in parallel; the tests mostly wait")
    options, arguments = parser.parse_known_args()
    folder = prepare(SUITE)
    if not shutil.which("redis-server"):
        conda("redis-server")  # the shards cannot download it

    with ThreadPoolExecutor() as threads:
        runs = [
            threads.submit(run, side, folder, options.shards, ["t/integration", *arguments]) for side in SUITE.sides
        ]
    return 0 if report(*(side.result() for side in runs)) else 1


def run(side: str, folder: Path, shards: int, arguments: Sequence[str]) -> dict[str, str]:
    """Run all shards on one side, and return the outcome of each test."""
    output = OUTPUT / side
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir(parents=True)
    print(f"{SUITE.title} on {side}; the logs are in {output.relative_to(ROOT)}", flush=True)
    command = [*ISOLATED, sys.executable, "-m", f"{__package__}.shard", side, folder, *SUITE.arguments, *arguments]
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("CELERY_")}
    processes = []
    for shard in range(shards):
        variables = {"SHARD": str(shard), "SHARDS": str(shards), "OUTCOMES": str(output / f"{shard}.tsv")}
        with (output / f"{shard}.log").open("w") as log:
            processes.append(subprocess.Popen(command, env=inherited | variables, stdout=log, stderr=log))
    if not {process.wait() for process in processes} <= {0, 1, 5}:  # passed, failed, or had no tests
        sys.exit("pytest could not run the tests; see the logs")

    outcomes: dict[str, str] = {}
    repeated = set()
    for shard in range(shards):
        for line in (output / f"{shard}.tsv").read_text().splitlines():
            test, outcome = line.split("\t")
            if outcome == "rerun":
                repeated.add(test)
            if outcome == "rerun" or outcomes.get(test) != "failed":  # a failed subtest fails the whole try
                outcomes[test] = outcome
    passed = {test for test, outcome in outcomes.items() if outcome == "passed"}
    note_row("celery", [side], [len(outcomes), len(passed - repeated), len(passed & repeated)])
    return outcomes


def report(on_redis: dict[str, str], on_kvstore: dict[str, str]) -> bool:
    """Print the comparison, and return whether it meets the target."""
    expected = sorted(test for test in on_kvstore if on_redis.get(test) == "passed")
    missed = [test for test in expected if on_kvstore[test] != "passed"]
    passed = len(expected) - len(missed)
    print(f"Redis passes {len(expected)} of {len(on_kvstore)} tests.")
    print(f"kvstore passes {passed} of those {len(expected)} ({passed / len(expected):.1%}).")
    for test in missed:
        print(f"  {on_kvstore[test]}: {test.removeprefix('t/integration/')}: {reason_for(test) or 'NO KNOWN REASON'}")
    return passed >= TARGET * len(expected) and all(map(reason_for, missed))


def reason_for(test: str) -> str:
    reasons = (reason for pattern, reason in SUITE.not_applicable.items() if fnmatchcase(test, f"*{pattern}"))
    return next(reasons, "")


if __name__ == "__main__":
    sys.exit(main())
