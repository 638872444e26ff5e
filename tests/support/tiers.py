"""A pytest plugin that keeps the promises of the tiers.

A test is in `make test` unless it has the marker `slow` or is in tests/e2e, which put it in `make test-slow`. A test of
`make test` needs nothing but Python. No test may be skipped in CI because a tool is missing.
"""

import os
import shutil
import sys
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support import seed

SLOW_FOLDER = "tests/e2e/"
# In CI, a skip fails unless its reason begins with one of these prefixes.
ALLOWED_SKIPS = ("not applicable: ", "machine limit: ")

_programs: list[str] = []  # those that were started since the last report


def _note_program(event: str, arguments: tuple) -> None:
    if event in ("subprocess.Popen", "os.system"):
        _programs.append(os.fsdecode(arguments[0]))


sys.addaudithook(_note_program)


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.nodeid.startswith(SLOW_FOLDER):
            item.add_marker(pytest.mark.slow)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _refuse_skip(report)
    if not (item.get_closest_marker("slow") or item.get_closest_marker("long")):
        _refuse_tools(report)
    _programs.clear()
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _refuse_skip(report)
    _programs.clear()
    return report


def _refuse_tools(report: pytest.TestReport) -> None:
    """A developer who has all the tools would otherwise not notice that `make test` has come to need one."""
    ours = Path(sys.executable).parent
    tools = {program for program in _programs if Path(shutil.which(program) or program).absolute().parent != ours}
    if tools and report.passed:
        report.outcome = "failed"
        report.longrepr = f"this test starts {', '.join(sorted(tools))}, so it needs the marker `slow`"


def _refuse_skip(report: pytest.TestReport | pytest.CollectReport) -> None:
    if os.environ.get("CI") != "true" or not report.skipped or hasattr(report, "wasxfail"):
        return
    reason = report.longrepr[2].removeprefix("Skipped: ")
    if not reason.startswith(ALLOWED_SKIPS):
        report.outcome = "failed"
        report.longrepr = (
            f"skipped in CI: {reason}\nInstall what is missing in .ci/install-tools. If no tool is missing, "
            f"begin the reason with {' or '.join(map(repr, ALLOWED_SKIPS))}."
        )


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config) -> None:
    if "not slow" in config.option.markexpr:  # a parallel run does not report what it has deselected
        terminalreporter.write_line("Tests marked `slow` and tests/e2e were left out. `make test-slow` runs them.")
    if exitstatus == pytest.ExitCode.TESTS_FAILED and seed.tries_all():
        terminalreporter.write_line(
            "This run tried new seeds. To pin one that failed, add the seed in the test's id to PINNED in "
            "tests/support/seed.py, or add the input that Hypothesis printed to the test as an @example."
        )
