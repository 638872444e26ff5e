"""Settings and fixtures for all tests: plugins, Hypothesis profiles, and TLS certificates."""

import os
import signal
from typing import TYPE_CHECKING

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.support.seed import tries_all

if TYPE_CHECKING:
    from tests.support.certificates import Certificates

pytest_plugins = [
    f"tests.support.{name}" for name in ("ci_rules", "compiled", "quick_collection", "turns", "scheduling")
]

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


@pytest.hookimpl(tryfirst=True)  # before Hypothesis parses every imported module for literals
def pytest_collection_modifyitems() -> None:
    """Stop Hypothesis from drawing literals from imported modules, which would make examples depend on other tests."""
    if not tries_all():
        providers.is_local_module_file = lambda path: False


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> "Certificates":
    """TLS certificates that all tests share. A test must not modify them."""
    from tests.support.certificates import Certificates

    return Certificates(tmp_path_factory.mktemp("certificates"))
