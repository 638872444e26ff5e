"""A pytest plugin for Celery's integration tests. It selects the tests of one shard, and records their outcomes."""

import os
from pathlib import Path

import pytest
from celery.app.backends import BACKEND_ALIASES

# About a hundred tests skip themselves unless the name of the result backend begins with "redis", mostly because their
# tasks take notes in Redis. Under this name, they run on our backend too.
BACKEND_ALIASES["redislike"] = "kvstore.contrib.celery:Backend"


@pytest.hookimpl(trylast=True)  # after other plugins have deselected tests
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items[:] = items[int(os.environ["SHARD"]) :: int(os.environ["SHARDS"])]
    # This test can hang on a busy machine, and would then hold up all later ones.
    items.sort(key=lambda item: "test_backend_leak" in item.nodeid)
    for item in items:
        record(item.nodeid, "unfinished")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.when == "call" or not report.passed:
        record(report.nodeid, report.outcome)


def record(test: str, outcome: str) -> None:
    with Path(os.environ["OUTCOMES"]).open("a") as outcomes:
        outcomes.write(f"{test}\t{outcome}\n")
