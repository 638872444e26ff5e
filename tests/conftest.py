"""Settings and fixtures for all tests: plugins, Hypothesis profiles, and TLS certificates."""

import os
import signal
from collections.abc import Iterator
from typing import TYPE_CHECKING
from unittest import mock

import pytest
import structlog
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from hypothesis.internal.entropy import deterministic_PRNG

from tests.support.seed import tries_all

if TYPE_CHECKING:
    from tests.support.certificates import Certificates

# Failed assertions then show their values in the support modules of these folders too.
pytest.register_assert_rewrite("tests.project.docs", "tests.e2e", "tests.kvstore")

pytest_plugins = [f"tests.support.{name}" for name in ("tiers", "compiled", "quick_collection", "quiet.plugin")]

# No deadline per example: on a busy machine a deadline causes failures that reveal no bug.
UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], database=None)
settings.register_profile("default", UNTIMED, derandomize=True)
settings.register_profile("thorough", UNTIMED, derandomize=False, max_examples=2000)  # make test-all
settings.load_profile("default")

# Let Hypothesis register its generator now. After `gc.freeze`, it may find no reference to the generator, and warn.
with deterministic_PRNG():
    pass

# A shell without job control makes its background jobs ignore Ctrl-C. Restore the handler, or every process that a test
# starts would ignore Ctrl-C too.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# The tests start etcdctl thousands of times, and these settings save a fifth of its CPU time.
os.environ.update({"GOMAXPROCS": "1", "GOGC": "400"} | os.environ)

# grpcio and urllib would send calls to the tests' own servers through the user's proxy, which downloads still need.
UNPROXIED = "localhost,127.0.0.1,::1,127.0.0.0/8,198.18.0.0/16"
_users = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
if _users != "*":
    os.environ["no_proxy"] = f"{_users},{UNPROXIED}" if _users else UNPROXIED

# grpcio's threads would log each connection that a test closes, also while pytest does not capture the output. grpcio
# reads this variable when it is first used. The programs that the tests start must not inherit it.
with mock.patch.dict(os.environ, {"GRPC_VERBOSITY": "ERROR"} | os.environ):
    import grpc

    grpc.insecure_channel("127.0.0.1:1").close()


@pytest.hookimpl(tryfirst=True)  # before Hypothesis parses every imported module for literals
def pytest_collection_modifyitems() -> None:
    """Stop Hypothesis from drawing literals from imported modules, which would make examples depend on other tests."""
    if not tries_all():
        providers.is_local_module_file = lambda path: False


def pytest_make_parametrize_id(val: object, argname: str) -> str | None:
    """Keep binary data out of test IDs.

    An archive contains timestamps, so its ID would differ between xdist's workers, and xdist would then run no tests.
    """
    return argname if isinstance(val, bytes) and not val.decode("latin-1").isprintable() else None


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> Iterator[pytest.LogCaptureFixture]:
    """kvstore writes to `logging` only while structlog is not configured, which an earlier test may have done."""
    earlier = structlog.get_config() if structlog.is_configured() else None
    structlog.reset_defaults()
    yield caplog
    if earlier is not None:
        structlog.configure(**earlier)


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    """TLS certificates that all tests share. A test must not modify them."""
    from tests.support.certificates import Certificates

    return Certificates(tmp_path_factory.mktemp("certificates"))
