"""A pytest plugin that selects the tests which CI leaves out, or a part of them, and notes their outcomes."""

from collections import Counter
from pathlib import Path

import pytest

from tests.support import figures
from tests.support.parts import Part, part

OUTCOMES = ("passed", "failed", "error", "skipped")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", type=part, default=Part(), help="K/N: run only the Kth of N parts")


def left_by_ci(root: Path) -> list[str]:
    """Return the paths whose slow tests .ci/run ignores."""
    return [line for line in (root / ".ci/before-release").read_text().splitlines() if line.startswith("tests")]


@pytest.hookimpl(trylast=True)  # after tests/e2e has got its marker
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    ignored = tuple(path + end for path in left_by_ci(config.rootpath) for end in ("/", "::"))
    cases: Counter[str] = Counter()
    chosen = []
    for item in items:
        if item.get_closest_marker("long") or (item.get_closest_marker("slow") and item.nodeid.startswith(ignored)):
            # Cases are counted, because the id of one may have a new seed in each part's run.
            function = _function(item.nodeid)
            cases[function] += 1
            if config.option.part.has(function, cases[function]):
                chosen.append(item)
    items[:] = chosen


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop():
    """What the programs under test note is not the job's result."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv(figures.FILE_VARIABLE, raising=False)
        return (yield)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = {outcome: terminalreporter.stats.get(outcome, []) for outcome in OUTCOMES}
    failures = {_function(report.nodeid) for report in reports["failed"] + reports["error"]}
    figures.note(**{outcome: len(reports[outcome]) for outcome in OUTCOMES}, failures=sorted(failures))
    skipped = [report for report in reports["skipped"] if "not applicable: " not in report.longrepr[2]]
    for function in sorted({_function(report.nodeid) for report in skipped}):
        figures.note_missing(function)


def _function(test: str) -> str:
    return test.partition("[")[0]
