"""Settings and fixtures for all tests: Hypothesis profiles, scheduling of parallel runs, and TLS certificates."""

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

# No deadline per example: on a busy machine a deadline causes failures that reveal no bug.
UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], database=None)
settings.register_profile("default", UNTIMED, derandomize=True)
settings.register_profile("thorough", UNTIMED, derandomize=False, max_examples=2000)  # make test-all
settings.load_profile("default")

# A shell without job control makes its background jobs ignore Ctrl-C. Restore the handler, or every process that a test
# starts would ignore Ctrl-C too.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# The tests start etcdctl thousands of times, and these settings save a fifth of its CPU time.
os.environ.update({"GOMAXPROCS": "1", "GOGC": "400"} | os.environ)

# The slowest test files, slowest first. `make test` prints the slowest tests.
LONGEST = (
    "compat/conformance/test_transcripts.py",
    "e2e/test_tls.py",
    "docs/test_pages.py",
    "properties/test_apply.py",
    "jepsen/test_run.py",
    "sim/test_member.py",
    "compat/conformance/test_grpc_proxy.py",
    "e2e/test_crash_points.py",
    "e2e/test_joining.py",
    "sim/test_sim.py",
    "kvstore/services/test_rbac.py",
    "compat/clients/test_go.py",
    "compat/conformance/differential/test_differential.py",
)


@pytest.fixture(scope="session", autouse=True)
def repeatable_examples() -> Iterator[None]:
    """Stop Hypothesis from drawing literals from imported modules, which would make examples depend on
    earlier tests.
    """
    with pytest.MonkeyPatch.context() as patch:
        if not tries_all():
            patch.setattr(providers, "is_local_module_file", lambda path: False)
        yield


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run slow files first, then files with many tests, so that a parallel run does not end with idle cores.

    Tests marked `alone` come before all others, where they need not wait for long tests to finish.
    """
    here = Path(__file__).parent
    rank = {here / name: place for place, name in enumerate(LONGEST)}
    counts = Counter([item.path for item in items])
    slow = {item.path for item in items if item.get_closest_marker("slow")}
    alone = Counter([item.path for item in items if item.get_closest_marker("alone")])
    items.sort(key=lambda item: (rank.get(item.path, len(rank)), item.path not in slow, -counts[item.path]))
    items.sort(key=lambda item: -alone[item.path] / counts[item.path])


def pytest_collection_finish() -> None:
    """A full garbage collection would scan all collected tests, and stall the members that run in this process."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True, tryfirst=True)  # outside pytest-timeout's hook, so the wait is not timed
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    with _turn(item.config, alone=item.get_closest_marker("alone") is not None):
        return (yield)


@contextmanager
def _turn(config: pytest.Config, alone: bool) -> Iterator[None]:
    """In a parallel run (pytest -n), let a test marked `alone` run only while no other test runs."""
    if "PYTEST_XDIST_WORKER" not in os.environ or config.cache is None:
        yield
        return
    folder = config.cache.mkdir("turns")
    with (folder / "queue").open("w") as queue, (folder / "turn").open("w") as turn:
        # A test that waits to run alone holds the queue lock. Otherwise overlapping shared locks of the other tests
        # would starve it.
        fcntl.flock(queue, fcntl.LOCK_EX)
        fcntl.flock(turn, fcntl.LOCK_EX if alone else fcntl.LOCK_SH)
        fcntl.flock(queue, fcntl.LOCK_UN)
        yield


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> "Certificates":
    """TLS certificates that all tests share. A test must not modify them."""
    from tests.support.certificates import Certificates

    return Certificates(tmp_path_factory.mktemp("certificates"))
