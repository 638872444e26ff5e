"""A pytest plugin that writes the outcome of each test to the file that OUTCOMES names."""

import os
from pathlib import Path

import pytest

_outcomes: dict[str, str] = {}


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    test = report.nodeid.removeprefix("::")  # a module outside the root folder has no path in its ids
    # A test has a report for each phase and subtest, and passes only if all of them do.
    if _outcomes.get(test, "passed") == "passed":
        _outcomes[test] = report.outcome


def pytest_sessionfinish() -> None:
    Path(os.environ["OUTCOMES"]).write_text("".join(f"{test}\t{outcome}\n" for test, outcome in _outcomes.items()))
