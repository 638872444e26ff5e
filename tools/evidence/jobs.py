"""The two lists of jobs. Their programs know nothing of resuming: long work is divided into parts here."""

from collections.abc import Iterable
from dataclasses import replace

from bench.rows import HEADLINES, PUBLISHED, Stage
from bench.storms import GOODPUTS, STORMS
from tests.compat.apps.patroni import BINARIES as POSTGRESQL
from tests.compat.backends.__main__ import NAMES as BACKENDS
from tests.compat.conformance.differential.servers import REFERENCES
from tests.compat.suites.modules import ETCD
from tests.jepsen.plan import KEY_WORKLOAD, SIZES
from tests.jepsen.sick.faults import FAULTS as SICKNESSES
from tests.jepsen.workloads import WORKLOADS
from tests.kvstore.fuzz.guided.targets import NAMES as PARSERS
from tests.support.releases import previous_commit
from tools.evidence.job import Job

PYTHON = "env $SCRATCH python -m"  # for programs that need no real disk; the Makefile sets SCRATCH
WITH_ETCD = "ETCD=$(make -s etcd) python -m"
NETNS = "backend netns"
IN_DOCKER = ("docker engine", NETNS)
POSTGRES = f"{POSTGRESQL}/postgres"

# The tests that CI leaves out: name, parts, minutes of each part, and paths below tests/. The longest path that has a
# test decides its job.
TESTS = {
    "turnover": (1, 50, ["kvstore/queues/space/test_turnover.py"]),
    "e2e": (8, 9, ["e2e"]),
    "kvstore": (5, 9, ["kvstore"]),
    "levels": (1, 11, ["e2e/upgrades/test_same_state.py"]),
    "rest": (2, 5, [""]),
    "docs": (2, 4, ["project/docs"]),
    "compat": (3, 7, ["compat"]),
    "sim": (6, 7, ["sim", "raft/spec"]),
    "jepsen": (3, 3, ["jepsen", "project/docs/test_partition_test.py"]),
}
# These tests have jobs of their own, most of them because they need programs that .ci/install-tools does not install.
UPGRADE = "tests/e2e/upgrades/test_rollback.py::test_an_upgrade_under_a_hold_can_be_undone"
ON_WINDOWS = "tests/compat/platforms/test_platforms.py::test_the_client_works_on_windows_python"
ON_KUBERNETES = "tests/e2e/security/test_single_sign_on.py::test_kubernetes_issuer"
ON_NEW_ETCD = "tests/e2e/backups/test_snapshot_round_trip.py::test_snapshots_are_exchanged_with_etcd_3_6_or_newer"
APART = (UPGRADE, ON_WINDOWS, ON_KUBERNETES, ON_NEW_ETCD)
PYTEST = f"{PYTHON} pytest -p tools.evidence.outside_ci -rfEs --durations=10 --timeout=1800"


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
    if name == "turnover":  # one test, which mostly waits
        job = replace(job, slots=0)
    if name == "jepsen":  # its verdicts include the length of outages
        job = alone(job.name, minutes, f"JEPSEN_SEED={{seed}} {job.command}", *IN_DOCKER, setup="make docker-base")
    return parts(count, job)


def after_change_of(code: str, *jobs: Job) -> list[Job]:
    return [replace(job, exercises=code) for job in jobs]


def matrix(workload: str) -> Job:
    runs = 1 + len(SIZES) if workload == KEY_WORKLOAD else 1
    command = f"COMPILE_KVSTORE=1 python -m tests.jepsen.matrix --backend=docker --workloads={workload} --seed={{seed}}"
    return alone(f"matrix-{workload}", 2.25 * runs, command, *IN_DOCKER, setup="make docker-base")


def with_etcd(name: str, minutes: float, command: str, *needs: str) -> Job:
    return alone(name, minutes, f"{WITH_ETCD} {command}", "go", *needs, setup="make etcd")


def bench_round(number: int) -> list[Job]:
    topics = [row.name for row in PUBLISHED if row.name.startswith("topics")]
    tasks = [row.name for row in PUBLISHED if row.name.startswith(("tasks", "workflows"))]
    keys = [row.name for row in PUBLISHED if row.name not in topics + tasks]
    command = f"bench --build=both --rounds=1 --first-round={number} --row="
    return [
        with_etcd(f"bench-keys-{number}", 5, command + ",".join(keys), "gcc"),
        with_etcd(f"bench-tasks-{number}", 4, command + ",".join(tasks), "gcc", "redis-server", POSTGRES),
        with_etcd(f"bench-topics-{number}", 6, command + ",".join(topics), "gcc"),
    ]


def suite(name: str, minutes: float, module: str, build: str) -> Job:
    setup = f"python -c 'from tests.compat.suites.modules import *; programs(ETCD); {build}'"
    return Job(
        f"suite-{name}", minutes, f"python -m tests.compat.suites.{module}", ("go", "curl", "unshare", "ip"), setup
    )


TIMED = "TestWatchDelay"  # these tests of etcd measure time
PREVIOUS_MANUAL = f"CI=true {PYTHON} tools.previous_manual"  # as in CI, a test that lacks a tool fails
PREVIOUS_COPY = f"build/release-{previous_commit()}"
# The release gets the libraries of its own lock file, but this Python, which the benchmark's workloads need.
INSTALL_PREVIOUS = f'sh -c "make {PREVIOUS_COPY} && make -C {PREVIOUS_COPY} install PYTHON=$(command -v python)"'
README_ROWS = ",".join(row.measure for row in HEADLINES)
AGAINST = f"python -m bench.against {PREVIOUS_COPY} --build=both --turns=6 --seconds=1 --row={README_ROWS}"
RANDOM_CASES = f"{PYTHON} tests.compat.conformance.differential --seconds=180 --seed={{seed}} --members={{}}"
SCENARIOS = f"{PYTHON} tests.compat.conformance.rare --reference={{}}"
AVAILABILITY = "python -m tests.jepsen.availability --backend=netns --rounds=1 --seed={seed}"
PLANTED = "python -m tests.jepsen.mutants"
SICK = "python -m tests.jepsen.sick --faults={} --seed={seed}"
FUZZ = "python -m tests.kvstore.fuzz.guided {} --minutes=3 --seed={seed}"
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

# Those that find bugs at the least cost come first, and those that only measure come last. The shared jobs stay
# together, because a job that runs alone waits for all before it.
RELEASE_JOBS = [
    alone("packages", 3, "make dist", "gcc", "curl", setup="make build/dist-tools/.ready"),
    *pytest_jobs("turnover"),
    Job("upgrade", 4, f"{PYTEST} --capture=no {UPGRADE}"),
    *times(2, Job("simulators", 4.5, f"{PYTHON} tests.sim.levels {{seed}} --minutes=3")),
    *times(12, Job("sim", 3, f"{PYTHON} tests.sim.member.long_run 2 --jobs=1 --first={{seed}}")),
    Job("previous-manual", 10, PREVIOUS_MANUAL, ("grpcurl", "rclone", NETNS)),
    *each((1, 3), Job(f"differential-{ETCD}", 3, f"{RANDOM_CASES} --reference={ETCD}", ("go",), "make etcd")),
    *each((1, 3), Job("differential-3.5.1", 3, RANDOM_CASES)),
    *(job for name in TESTS if name not in ("turnover", "jepsen") for job in pytest_jobs(name)),
    Job("extra-windows", 1, f"{PYTEST} {ON_WINDOWS}", ("micromamba", "wine"), "make build/windows/.ready"),
    Job("extra-sign-on", 1, SIGN_ON, ("micromamba",), "make build/kubernetes/.ready"),
    Job("extra-snapshots", 0.5, SNAPSHOTS, ("go",), "make etcd"),
    Job("extra-crash-points", 3, f"{ALL_CASES} {CRASH_POINTS}"),
    Job("extra-interruptions", 3, f"{ALL_CASES} tests/e2e/network/test_interruptions.py"),
    *parts(12, Job("mutants", 6, f"{PYTHON} tests.sim.mutants")),
    *map(matrix, WORKLOADS),
    *(
        alone(f"differential-failures-{version}", 2.5, SCENARIOS.format(version), str(program))
        for version, program in REFERENCES.items()
    ),
    *pytest_jobs("jepsen"),
    alone("clone-run", 0.5, "python -m tools.evidence.clone make run"),
    alone("clone-test", 4, "python -m tools.evidence.clone make test"),
    alone("clone-ci", 13, "python -m tools.evidence.clone .ci/run", "apt-get", "micromamba"),
    *times(Stage.rounds, alone("against", 8, AGAINST, "go", "gcc", setup=INSTALL_PREVIOUS)),
    *(job for number in range(1, Stage.rounds + 1) for job in bench_round(number)),
    with_etcd("wide", 10, "bench.wide --build=plain,compiled", "gcc"),
]

OTHER_JOBS = [
    *after_change_of(
        "etcd's API, TLS, membership or the server's flags",
        *parts(10, suite("etcd", 10, f"etcd_tests --only='^(?!{TIMED})'", "etcd(ETCD)")),
        replace(suite("etcd-timed", 3, f"etcd_tests --only=^{TIMED}", "etcd(ETCD)"), is_alone=True),
    ),
    *after_change_of(
        "reads, transactions, watches, leases or compaction",
        *parts(14, replace(suite("robustness", 10, "robustness", "robustness(ETCD)"), slots=1.5)),
        *parts(2, suite("storage", 6, "kubernetes_storage", "storage_tests(KUBERNETES)")),
        suite("kubernetes", 11, "kubernetes", "apiserver(KUBERNETES)"),
        alone("suite-patroni", 2, "python -m tests.compat.apps.patroni", "root", POSTGRES),
    ),
    *after_change_of("the HTTP/2 server", replace(suite("h2spec", 2, "h2spec", "h2spec()"), is_alone=True)),
    *after_change_of(
        "the job's integration in kvstore/contrib",
        *each(BACKENDS, alone("suite-backends", 1, "python -m tests.compat.backends --suite={}", "micromamba")),
        alone("suite-celery-tests", 9, f"{PYTHON} tests.compat.celery", "micromamba", "unshare", "ip"),
        alone("suite-celery-faults", 2, CELERY_FAULTS, "root"),
        Job("suite-pydantic-ai", 1, PYDANTIC_AI),
    ),
    *after_change_of("the job's parser", *each(PARSERS, Job("fuzz", 5, FUZZ, setup="make build/atheris/.ready"))),
    *after_change_of("the checkers in tests/jepsen", *parts(3, alone("planted", 4, PLANTED, NETNS))),
    *after_change_of(
        "elections, the detection of unfit members, or the client's failover",
        *times(3, alone("availability", 7, AVAILABILITY, NETNS)),
        *each(SICKNESSES, alone("sick", 1.5, SICK, NETNS, "strace", "micromamba", setup="make build/proxies/.ready")),
    ),
    *after_change_of(
        "admission control, or the limits of queues and connections",
        *each(STORMS + GOODPUTS, with_etcd("storms-plain", 1.5, "bench.storms --storms={}", "root")),
        *each(STORMS + GOODPUTS, with_etcd("storms-users", 1.5, "bench.storms --users --storms={}", "root")),
    ),
    *after_change_of("the storage engine or its caches", alone("large", 2, LARGE, "prlimit")),
    *after_change_of(
        "what a member keeps or renews over time: memory, files, connections or certificates",
        alone("soak", 66, "make build; cd build/compiled; python -m bench.soak", "gcc"),
    ),
]

JOBS = RELEASE_JOBS + OTHER_JOBS
