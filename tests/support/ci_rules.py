"""A pytest plugin that enforces which tests CI may retry, and which it may skip."""

import os
import re
from collections.abc import Generator
from functools import cache
from pathlib import Path

import pytest

from tests.support import seed

LOAD_SENSITIVE = "load_sensitive"
# A checker is a test that searches for correctness bugs. It may hit a real bug in only one run of ten, so a retry would
# hide the bug. All tests under these paths are checkers.
CHECKER_PATHS = (
    "tests/compat/conformance/",
    "tests/fuzz/",
    "tests/jepsen/",
    "tests/properties/",
    "tests/sim/",
    "tests/spec/",
    *(f"tests/e2e/test_{name}.py" for name in ("history", "joining", "real_input", "snapshots", "upgrade")),
)
CHECKER_NAMES = re.compile(r"chaos|crash|differential|durab|failpoint|fuzz|kill|lineariz|model|random")
# Outside CHECKER_PATHS, a file's tests are checkers if the file generates random input or imports a history checker.
CHECKER_IMPORTS = re.compile(
    r"^(from|import) (hypothesis|random|raft\.testing\.sim"
    r"|tests\.(support\.(seed|consistency)|fuzz|jepsen|sim|properties))\b",
    re.MULTILINE,
)
# In CI, a skip fails unless its reason begins with one of these prefixes. So a missing tool cannot disable a test
# unnoticed.
ALLOWED_SKIPS = ("not applicable: ", "machine limit: ")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--retry-list", type=Path, help=f"write the failed tests to this file if all of them are {LOAD_SENSITIVE}"
    )


def pytest_make_parametrize_id(val: object, argname: str) -> str | None:
    """Keep binary data out of test IDs.

    An archive contains timestamps, so its ID would differ between xdist's workers, and xdist would then run no tests.
    """
    return argname if isinstance(val, bytes) and not val.decode("latin-1").isprintable() else None


def is_checker(item: pytest.Item) -> bool:
    name = item.nodeid.partition("[")[0]
    return name.startswith(CHECKER_PATHS) or bool(CHECKER_NAMES.search(name)) or _imports_checker(item.path)


@cache
def _imports_checker(path: Path) -> bool:
    return bool(CHECKER_IMPORTS.search(path.read_text()))


@pytest.hookimpl(tryfirst=True)  # before -m and -k, so that deselected tests are checked too
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    wrong = [item.nodeid for item in items if item.get_closest_marker(LOAD_SENSITIVE) and is_checker(item)]
    if wrong:
        raise pytest.UsageError(f"a checker is never retried, so it cannot be {LOAD_SENSITIVE}: {', '.join(wrong)}")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _refuse_skip(report)
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _refuse_skip(report)
    return report


def _refuse_skip(report: pytest.TestReport | pytest.CollectReport) -> None:
    if os.environ.get("CI") != "true" or not report.skipped or hasattr(report, "wasxfail"):
        return
    assert isinstance(report.longrepr, tuple)
    reason = report.longrepr[2].removeprefix("Skipped: ")
    if not reason.startswith(ALLOWED_SKIPS):
        report.outcome = "failed"
        report.longrepr = (
            f"skipped in CI: {reason}\nInstall what is missing in .ci/install-tools. If no tool is missing, "
            f"begin the reason with {' or '.join(map(repr, ALLOWED_SKIPS))}."
        )


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config) -> None:
    if exitstatus != pytest.ExitCode.TESTS_FAILED:
        return
    failed = [*terminalreporter.getreports("failed"), *terminalreporter.getreports("error")]
    retry_list = config.getoption("--retry-list")
    if retry_list and failed and all(LOAD_SENSITIVE in getattr(report, "keywords", ()) for report in failed):
        retry_list.write_text("".join(sorted({f"{report.nodeid}\n" for report in failed})))
    if seed.tries_all():
        terminalreporter.write_line(
            "This run tried new seeds. To pin one that failed, add the seed in the test's id to PINNED in "
            "tests/support/seed.py, or add the input that Hypothesis printed to the test as an @example."
        )
