"""This build and the previous release compute the same state from the same log (tests/sim/properties/levels)."""

import shutil
import subprocess
import sys

import pytest

from tests.sim.properties.levels.comparison import at_level, differences, record, released_level, saved_logs
from tests.support.builds import ROOT, build_of
from tests.support.releases import previous_release

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture(autouse=True)
def release():
    try:
        return build_of(previous_release())
    except OSError as error:
        pytest.skip(f"machine limit: {error}")


def test_previous_release_agrees_on_the_saved_logs():
    assert differences(ROOT, saved_logs()) == []


def test_rule_that_begins_a_level_too_early_is_detected(release, tmp_path):
    for package in ("kvstore", "raft"):
        shutil.copytree(release / package, tmp_path / package)
    with open(tmp_path / "kvstore/common/levels.py", "a") as levels:
        levels.write("TASK_KEYS = 8\n")
    assert differences(tmp_path, {log: test for log, (test, level) in saved_logs().items() if level == 8})


@pytest.mark.long
def test_previous_release_agrees_on_the_logs_of_all_tests_of_state_at_each_level():
    logs = record("tests/kvstore/store/state", "tests/kvstore/queues/state")
    assert logs
    for level in range(released_level() + 1):
        variants = {variant: test for log, test in logs.items() for variant in at_level(log, level)}
        assert differences(ROOT, variants) == [], f"at level {level}"


@pytest.mark.plain_only("it rewrites the source of modules")
def test_every_moved_comparison_of_levels_is_detected():
    subprocess.run([sys.executable, "-m", "tests.sim.properties.levels"], cwd=ROOT, check=True)
