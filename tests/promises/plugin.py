"""The pytest plugin under which a release's tests run. It saves their outcomes, and leaves out those that have one."""

import os
import threading
from collections.abc import Generator

import pytest

from tests.promises import internals, results
from tests.promises.internals import TREE
from tests.promises.results import Result
from tests.promises.selection import PROOFREADING

RESULT = pytest.StashKey[Result]()
DETAIL_MAX = 200
TEARDOWN_SECONDS = 120

internals.follow_moves()  # now, because pytest imports conftest.py before it calls most hooks


@pytest.hookimpl(trylast=True)  # after -m
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    known = results.load(TREE)

    def is_due(test: str) -> bool:
        function = test.partition("[")[0]
        return test not in known and function not in known and not PROOFREADING.match(test)

    items[:] = [item for item in items if is_due(item.nodeid)]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Generator[None]:
    """A test that has timed out may leave a thread behind, for which its teardown would wait without a limit."""
    watchdog = threading.Timer(TEARDOWN_SECONDS, os._exit, [1])
    watchdog.start()
    try:
        return (yield)
    finally:
        watchdog.cancel()


def pytest_runtest_logstart(nodeid: str) -> None:
    """A test that kills its process must leave a result too."""
    if "PYTEST_XDIST_WORKER" in os.environ:
        results.save(TREE, Result(nodeid, "unfinished", "its process died or hung"))


def _failure(test: str, raised: pytest.ExceptionInfo[BaseException]) -> Result:
    detail = " ".join(raised.exconly().split())[:DETAIL_MAX]
    return Result(test, "failed", detail)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.skipped:
        item.stash.setdefault(RESULT, Result(item.nodeid, "skipped", str(call.excinfo.value)))
    elif report.failed and call.excinfo:
        item.stash.setdefault(RESULT, _failure(item.nodeid, call.excinfo))
    elif report.failed:
        item.stash.setdefault(RESULT, Result(item.nodeid, "failed", report.longreprtext))
    if call.when == "teardown":
        results.save(TREE, item.stash.get(RESULT, Result(item.nodeid, "passed")))
    return report


def pytest_collectreport(report: pytest.CollectReport) -> None:
    if report.skipped:
        results.save(TREE, Result(report.nodeid, "skipped", report.longrepr[2].removeprefix("Skipped: ")))


def pytest_exception_interact(node: pytest.Item | pytest.Collector, call: pytest.CallInfo[object]) -> None:
    if call.when == "collect":
        results.save(TREE, _failure(node.nodeid, call.excinfo))
