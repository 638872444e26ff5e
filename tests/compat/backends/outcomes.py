"""A pytest plugin that writes the outcome of each test to the file that OUTCOMES names."""

import os
from pathlib import Path

import pytest

_outcomes: dict[str, str] = {}


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    # A test has a report for each phase and subtest, and passes only if all of them do.
    if _outcomes.get(report.nodeid, "passed") == "passed":
        _outcomes[report.nodeid] = report.outcome


def pytest_sessionfinish() -> None:
    Path(os.environ["OUTCOMES"]).write_text("".join(f"{test}\t{outcome}\n" for test, outcome in _outcomes.items()))
