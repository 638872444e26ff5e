"""The table of all jobs. Their programs know nothing of resuming: long work is divided into parts here."""

from collections.abc import Iterable
from dataclasses import replace

from bench.rows import HEADLINES, PUBLISHED, Stage
from bench.storms import GOODPUTS, STORMS
from tests.compat.apps.patroni import BINARIES as POSTGRESQL
from tests.compat.backends.__main__ import NAMES as BACKENDS
from tests.compat.conformance.differential.servers import REFERENCES
from tests.compat.suites.modules import ETCD
from tests.evidence.job import Job
from tests.fuzz.guided.targets import NAMES as PARSERS
from tests.jepsen.plan import SIZES
from tests.jepsen.sick.faults import FAULTS as SICKNESSES
from tests.jepsen.workloads import WORKLOADS

RELEASES = ("da65bb20", "446ef5fa", "786f80fd", "2dfad5a9", "62fce67")  # the newest comes first
PYTHON = "env $SCRATCH python -m"  # for programs that need no real disk; the Makefile sets SCRATCH
WITH_ETCD = "ETCD=$(make -s etcd) python -m"
NETNS = "backend netns"
IN_DOCKER = ("docker engine", NETNS)
POSTGRES = f"{POSTGRESQL}/postgres"

# The tests that CI leaves out: name, parts, minutes of each part, and paths below tests/. The longest path that has a
# test decides its job.
TESTS = {
    "rest": (2, 8, [""]),
    "compat": (3, 8, ["compat"]),
    "docs": (2, 7, ["docs"]),
    "e2e": (8, 8, ["e2e"]),
    "jepsen": (3, 9, ["jepsen", "docs/test_partition_test.py"]),
    "kvstore": (5, 8, ["kvstore"]),
    "sim": (6, 8, ["sim", "properties", "spec"]),
    "levels": (1, 15, ["e2e/upgrades/test_same_state.py"]),
    "rollback": (1, 5, ["e2e/upgrades/test_rollback.py"]),
    "turnover": (1, 45, ["kvstore/server/space/test_turnover.py"]),  # one test, which mostly waits
}
# These tests need programs that .ci/install-tools does not install, so each has a job of its own.
ON_WINDOWS = "tests/compat/platforms/test_platforms.py::test_the_client_works_on_windows_python"
ON_KUBERNETES = "tests/e2e/security/test_single_sign_on.py::test_kubernetes_issuer"
ON_NEW_ETCD = "tests/e2e/backups/test_snapshot_round_trip.py::test_snapshots_are_exchanged_with_etcd_3_6_or_newer"
APART = (ON_WINDOWS, ON_KUBERNETES, ON_NEW_ETCD)
PYTEST = f"{PYTHON} pytest -p tests.evidence.outside_ci -rfEs --durations=10 --timeout=1800"


def alone(name: str, minutes: float, command: str, *needs: str, setup: str = "") -> Job:
    return Job(name, minutes, command, needs, setup, is_alone=True)


def each(values: Iterable[object], job: Job) -> list[Job]:
    """Return the job for each value, which ends its name and replaces `{}` in its command."""
    return [replace(job, name=f"{job.name}-{value}", command=job.command.replace("{}", str(value))) for value in values]


def times(count: int, job: Job) -> list[Job]:
    return each(range(1, count + 1), job)


def parts(count: int, job: Job) -> list[Job]:
    return times(count, replace(job, command=f"{job.command} --part={{}}/{count}")) if count > 1 else [job]


def pytest_jobs(name: str) -> list[Job]:
    count, minutes, paths = TESTS[name]
    own = tuple(f"tests/{path}" for path in paths)
    others = [f"tests/{path}" for other, (_, _, paths) in TESTS.items() if other != name for path in paths]
    words = [*own, *(f"--ignore={path}" for path in others if path.startswith(own))]
    words += [f"--deselect={test}" for test in APART if test.startswith(own)]
    job = Job(f"tests-{name}", minutes, f"{PYTEST} {' '.join(words)}", setup="make build/schemas")
    if name == "jepsen":  # its verdicts include the length of outages
        job = alone(job.name, minutes, f"JEPSEN_SEED={{seed}} {job.command}", *IN_DOCKER, setup="make docker-base")
    return parts(count, job)


def promises(release: str) -> list[Job]:
    command = f"{PYTHON} tests.promises {release} --workers=1"
    return parts(5, Job(f"promises-{release}", 7, command, ("go", "npm", "rclone", "chromium")))


def matrix(members: int) -> list[Job]:
    command = f"COMPILE_KVSTORE=1 python -m tests.jepsen.matrix --backend=docker --members={members}"
    command += " --workloads={} --seed={seed}"
    return each(WORKLOADS, alone(f"matrix-{members}", 3, command, *IN_DOCKER, setup="make docker-base"))


def with_etcd(name: str, minutes: float, command: str, *needs: str) -> Job:
    return alone(name, minutes, f"{WITH_ETCD} {command}", "go", *needs, setup="make etcd")


def bench_round(number: int) -> list[Job]:
    topics = [row.name for row in PUBLISHED if row.name.startswith("topics")]
    tasks = [row.name for row in PUBLISHED if row.name.startswith(("tasks", "workflows"))]
    keys = [row.name for row in PUBLISHED if row.name not in topics + tasks]
    command = f"bench --build=both --rounds=1 --first-round={number} --row="
    return [
        with_etcd(f"bench-keys-{number}", 6, command + ",".join(keys), "gcc"),
        with_etcd(f"bench-tasks-{number}", 4, command + ",".join(tasks), "gcc", "redis-server", POSTGRES),
        with_etcd(f"bench-topics-{number}", 7, command + ",".join(topics), "gcc"),
    ]


def suite(name: str, minutes: float, module: str, build: str) -> Job:
    setup = f"python -c 'from tests.compat.suites.modules import *; programs(ETCD); {build}'"
    return Job(
        f"suite-{name}", minutes, f"python -m tests.compat.suites.{module}", ("go", "curl", "unshare", "ip"), setup
    )


TIMED = "TestWatchDelay"  # these tests of etcd measure time
PREVIOUS = f"build/release-{RELEASES[0]}"
AGAINST = f"python -m bench.against {PREVIOUS} --turns=8 --seconds=2 --row={','.join(row.measure for row in HEADLINES)}"
RANDOM_CASES = f"{PYTHON} tests.compat.conformance.differential --seconds=180 --seed={{seed}} --members={{}}"
SCENARIOS = f"{PYTHON} tests.compat.conformance.rare --reference={{}}"
AVAILABILITY = "python -m tests.jepsen.availability --backend=netns --rounds=1 --seed={seed}"
SICK = "python -m tests.jepsen.sick --faults={} --seed={seed}"
FUZZ = "make fuzz TARGET={} MINUTES=3 ARGS=--seed={seed}"
SNAPSHOTS = f"ETCD_NEWER=$(dirname $(make -s etcd)) {PYTEST} {ON_NEW_ETCD}"
SIGN_ON = f"PATH=$PWD/build/kubernetes/bin:$PATH {PYTEST} {ON_KUBERNETES}"
ALL_CASES = f"{PYTEST} --hypothesis-profile=thorough"  # for tests that otherwise take a sample of a finite table
CRASH_POINTS = "tests/e2e/storage/test_crash_points.py tests/e2e/storage/test_snapshot_crash.py"
WITH_PACKAGES = "env $SCRATCH uv run --no-project --python .venv/bin/python --with"  # those that no lock file has
CELERY_FAULTS = f"{WITH_PACKAGES} flower==2.2.0,celery==5.7.0 python -m tests.compat.celery.faults"
PYDANTIC_AI = (
    f"{WITH_PACKAGES} 'fastmcp-slim[client,server]==4.2.11'"
    " python -m pytest -rA tests/kvstore/contrib/test_pydantic_ai_conformance.py"
)
LARGE = "trap 'rm -rf build/large' EXIT; python -m bench.large --gigabytes=15 --no-tenth --folder=build/large"
NEWEST = "build/python-3.14"
CASES = (
    f'python -m tests.evidence.cases "$PWD/{NEWEST}/bin" "$CASES/run"'
    """ $(cd "$CASES" && ls -d */ | tr -d / | awk 'NR % 5 + 1 == {}')"""
)

JOBS = [
    # A new user's and a new developer's first commands
    alone("clone-run", 1, "python -m tests.evidence.clone make run"),
    alone("clone-test", 5, "python -m tests.evidence.clone make test"),
    alone("clone-ci", 15, "python -m tests.evidence.clone .ci/run", "apt-get", "micromamba"),
    alone("packages", 4, "make dist", "gcc", "curl", setup="make build/dist-tools/.ready"),
    # Tests
    *(job for name in TESTS for job in pytest_jobs(name)),
    Job("extra-python", 5, "make test-newest-python", ("micromamba",)),
    Job("extra-windows", 3, f"make windows TESTS={ON_WINDOWS}", ("micromamba", "wine"), "make build/windows/.ready"),
    Job("extra-sign-on", 3, SIGN_ON, ("micromamba",), "make build/kubernetes/.ready"),
    Job("extra-snapshots", 1, SNAPSHOTS, ("go",), "make etcd"),
    Job("extra-crash-points", 3, f"{ALL_CASES} {CRASH_POINTS}"),
    Job("extra-interruptions", 3, f"{ALL_CASES} tests/e2e/network/test_interruptions.py"),
    *(job for release in RELEASES for job in promises(release)),
    *times(5, alone("cases", 9, CASES, "$CASES/run", "micromamba", "nginx", setup=f"make {NEWEST}/.ready")),
    # Searches for bugs; the simulation has an hour of CPU time in all
    *times(12, Job("sim", 7.5, f"{PYTHON} tests.sim.member.long_run 5 --jobs=1 --first={{seed}}")),
    *parts(12, Job("mutants", 8, f"{PYTHON} tests.sim.mutants")),
    *each(PARSERS, Job("fuzz", 5, FUZZ, setup="make build/atheris")),
    # Real members under faults and load
    *(job for members in SIZES for job in matrix(members)),
    *parts(3, alone("planted", 5, "python -m tests.jepsen.mutants", NETNS)),
    *times(3, alone("availability", 8, AVAILABILITY, NETNS)),
    *each(SICKNESSES, alone("sick", 2, SICK, NETNS, "strace", "micromamba", setup="make build/proxies/.ready")),
    *each(STORMS + GOODPUTS, with_etcd("storms-plain", 1.5, "bench.storms --storms={}", "root")),
    *each(STORMS + GOODPUTS, with_etcd("storms-users", 1.5, "bench.storms --users --storms={}", "root")),
    alone("soak", 70, "make build; cd build/compiled; python -m bench.soak", "gcc"),  # the members must run throughout
    alone("large", 3, LARGE, "prlimit"),
    # Compatibility
    *each((1, 3), Job(f"differential-{ETCD}", 3, f"{RANDOM_CASES} --reference={ETCD}", ("go",), "make etcd")),
    *each((1, 3), Job("differential-3.5.1", 3, RANDOM_CASES)),
    *each(REFERENCES, alone("differential-failures", 4, SCENARIOS)),
    *parts(10, suite("etcd", 9, f"etcd_tests --only='^(?!{TIMED})'", "etcd(ETCD)")),
    replace(suite("etcd-timed", 3, f"etcd_tests --only=^{TIMED}", "etcd(ETCD)"), is_alone=True),
    *parts(14, replace(suite("robustness", 9, "robustness", "robustness(ETCD)"), slots=1.5)),
    *parts(2, suite("storage", 8, "kubernetes_storage", "storage_tests(KUBERNETES)")),
    suite("kubernetes", 15, "kubernetes", "apiserver(KUBERNETES)"),
    replace(suite("h2spec", 2, "h2spec", "h2spec()"), is_alone=True),
    *each(BACKENDS, alone("suite-backends", 3, "python -m tests.compat.backends --suite={}", "micromamba")),
    alone("suite-celery-tests", 12, f"{PYTHON} tests.compat.celery", "micromamba", "unshare", "ip"),
    alone("suite-celery-faults", 6, CELERY_FAULTS, "root"),
    Job("suite-pydantic-ai", 3, PYDANTIC_AI),
    alone("suite-patroni", 3, "python -m tests.compat.apps.patroni", "root", POSTGRES),
    # Speed
    *(job for number in range(1, Stage.rounds + 1) for job in bench_round(number)),
    *times(Stage.rounds, alone("against", 7, AGAINST, "go", setup=f"make {PREVIOUS}")),
]
