"""This build and the previous release compute the same rows from the same log (tests/properties/levels)."""

import runpy
import shutil

import pytest

from tests.properties.levels.comparison import STATE_TESTS, first_difference, record, released_replays
from tests.support.builds import ROOT, build_of
from tests.support.releases import previous_release

pytestmark = pytest.mark.timeout(1800)
RANDOM_TESTS = ["test_tasks_wild.py", "test_subscriptions_wild.py", "workflows/test_random.py"]


@pytest.fixture(scope="module")
def released_level():
    try:
        build = build_of(previous_release())
    except OSError as error:
        pytest.skip(f"machine limit: {error}")
    return runpy.run_path(build / "kvstore/common/levels.py")["NEWEST"]


@pytest.fixture(
    scope="module", params=[RANDOM_TESTS, pytest.param([""], marks=pytest.mark.long)], ids=["random", "all"]
)
def logs(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("levels") / "logs"
    record(path, *[f"{STATE_TESTS}/{name}" for name in request.param])
    return path


def test_previous_release_computes_the_same_rows_at_each_of_its_levels(released_level, logs):
    for level in range(released_level + 1):
        assert any(len(set(hashes)) > 10 for _, hashes in released_replays(logs, level)), "no log was applied"
        assert first_difference(ROOT, logs, level) is None, f"at level {level}"


def test_rule_that_begins_a_level_too_early_is_detected(released_level, logs, tmp_path):
    for package in ("kvstore", "raft"):
        shutil.copytree(build_of(previous_release()) / package, tmp_path / package)
    with open(tmp_path / "kvstore/common/levels.py", "a") as levels:
        levels.write("TASK_KEYS = 8\n")
    assert first_difference(tmp_path, logs, 8)
