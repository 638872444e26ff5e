"""What every test shares: how much hypothesis tries, whose turn it is in a parallel run, and certificates."""

import fcntl
import gc
import os
import signal
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.support.seed import tries_all

if TYPE_CHECKING:
    from tests.support.certificates import Certificates

pytest_plugins = ["tests.support.ci_rules", "tests.support.compiled"]

# A time limit for an example fails on a busy machine and finds nothing.
UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], database=None)
settings.register_profile("default", UNTIMED, derandomize=True)
settings.register_profile("thorough", UNTIMED, derandomize=False, max_examples=2000)  # make test-all
settings.load_profile("default")

# A shell without job control makes its background jobs ignore Ctrl-C, and so would every process that a test starts.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# etcdctl, which is started thousands of times, takes a fifth less of the processor so.
os.environ.update({"GOMAXPROCS": "1", "GOGC": "400"} | os.environ)

# The files that take longest, in that order; `make test` names the slowest tests.
LONGEST = (
    "conformance/differential/test_differential.py",
    "conformance/test_transcripts.py",
    "jepsen/test_run.py",
    "e2e/test_crash_points.py",
    "sim/test_member.py",
    "sim/test_sim.py",
    "kvstore/services/test_rbac.py",
    "e2e/test_snapshot_round_trip.py",
    "bench/test_processes.py",
    "e2e/test_tls.py",
    "conformance/test_grpc_proxy.py",
    "kvstore/kvctl/test_as_etcdctl.py",
    "docs/test_pages.py",
    "clients/test_go.py",
    "fuzz/test_fuzz.py",
)


@pytest.fixture(scope="session", autouse=True)
def repeatable_examples() -> Iterator[None]:
    """Hypothesis also draws literals from the modules that are imported, which depend on the tests that ran before."""
    with pytest.MonkeyPatch.context() as patch:
        if not tries_all():
            patch.setattr(providers, "is_local_module_file", lambda path: False)
        yield


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Long files first, then those with many tests: else a parallel run ends with one long file and idle cores."""
    here = Path(__file__).parent
    rank = {here / name: place for place, name in enumerate(LONGEST)}
    counts = Counter([item.path for item in items])
    slow = {item.path for item in items if item.get_closest_marker("slow")}
    items.sort(key=lambda item: (rank.get(item.path, len(rank)), item.path not in slow, -counts[item.path]))


def pytest_collection_finish() -> None:
    """A full garbage collection would scan all collected tests, and stall the members that run in this process."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True, tryfirst=True)  # around pytest-timeout's: waiting counts for nothing
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    with _turn(item.config, alone=item.get_closest_marker("alone") is not None):
        return (yield)


@contextmanager
def _turn(config: pytest.Config, alone: bool) -> Iterator[None]:
    """In a parallel run (pytest -n) a test marked `alone` waits for the others, and they for it."""
    if "PYTEST_XDIST_WORKER" not in os.environ or config.cache is None:
        yield
        return
    folder = config.cache.mkdir("turns")
    with (folder / "queue").open("w") as queue, (folder / "turn").open("w") as turn:
        # Who waits to be alone holds the queue: else the others would hand the turn to each other for ever.
        fcntl.flock(queue, fcntl.LOCK_EX)
        fcntl.flock(turn, fcntl.LOCK_EX if alone else fcntl.LOCK_SH)
        fcntl.flock(queue, fcntl.LOCK_UN)
        yield


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> "Certificates":
    """One set for all tests: not to be changed."""
    from tests.support.certificates import Certificates

    return Certificates(tmp_path_factory.mktemp("certificates"))
