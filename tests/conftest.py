"""Settings and fixtures for all tests: Hypothesis profiles, scheduling of parallel runs, and TLS certificates."""

import os
import signal
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.support.seed import tries_all

if TYPE_CHECKING:
    from tests.support.certificates import Certificates

pytest_plugins = [f"tests.support.{name}" for name in ("ci_rules", "compiled", "quick_collection", "turns")]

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

# A parallel run begins with the slowest test files and ends with folders of short tests, so that no core is idle at
# its end. `make test` prints the slowest tests.
FIRST = (
    "docs/test_pages.py",
    "sim/test_member.py",
    "e2e/test_old_logs.py",
    "properties/test_apply.py",
    "e2e/test_tls.py",
    "sim/test_sim.py",
    "jepsen/test_run.py",
    "docs/test_operating.py",
    "compat/clients/test_go.py",
)
LAST = ("kvstore/state", "kvstore/mvcc", "kvstore/backup", "kvstore/auth", "raft/paper")


@pytest.fixture(scope="session", autouse=True)
def repeatable_examples() -> Iterator[None]:
    """Stop Hypothesis from drawing literals from imported modules, which would make examples depend on
    earlier tests.
    """
    with pytest.MonkeyPatch.context() as patch:
        if not tries_all():
            patch.setattr(providers, "is_local_module_file", lambda path: False)
        yield


@pytest.hookimpl(trylast=True)  # after -m and -k, so that only the tests that run decide the order
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Tests marked `calm` or `alone` come before all others, where they need not wait for long tests to finish."""
    from tests.support.turns import KINDS, kind_of

    slow = {item.path for item in items if item.get_closest_marker("slow")}

    @cache
    def rank(file: Path) -> tuple[int, bool, bool]:
        name = os.path.relpath(file, Path(__file__).parent)
        return FIRST.index(name) if name in FIRST else len(FIRST), file not in slow, name.startswith(LAST)

    items.sort(key=lambda item: (KINDS.index(kind_of(item)), rank(item.path)))


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> "Certificates":
    """TLS certificates that all tests share. A test must not modify them."""
    from tests.support.certificates import Certificates

    return Certificates(tmp_path_factory.mktemp("certificates"))
