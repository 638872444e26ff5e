"""Tests the rules of tests/support/tiers.py on a small suite in a separate pytest process, and the choice of seeds."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import seed

ROOT = Path(__file__).parents[2]
SUITE = {
    "tests/test_a.py": """
def test_python(): subprocess.run([sys.executable, "-S", "-c", ""])
def test_tool(): subprocess.run(["true"])
def test_shell(): __import__("os").system("true")
@pytest.fixture
def tool(): subprocess.run(["true"])
def test_tool_in_a_fixture(tool): pass
@pytest.mark.slow
def test_slow_tool(): subprocess.run(["true"])
def test_missing_tool(): pytest.skip("no helm")
@pytest.mark.skipif(True, reason="no helm")
def test_missing_tool_by_marker(): pass
def test_expected_failure(): pytest.xfail("a known bug")
def test_machine_limit(): pytest.skip("machine limit: not root")
def test_not_applicable(): pytest.skip("not applicable: etcd has no history")
""",
    "tests/e2e/test_b.py": 'def test_slow_folder(): subprocess.run(["true"])',
    "tests/test_c.py": "pytest.importorskip('helm', reason='no helm')",
}
TOOLS = {"test_tool", "test_shell", "test_tool_in_a_fixture"}
SKIPS = {"test_missing_tool", "test_missing_tool_by_marker", "test_c.py"}


def run(folder: Path, selection: str, ci: str) -> tuple[set[str], set[str]]:
    """Return the names of the tests that passed, and of those that failed."""
    (folder / "pytest.ini").write_text("[pytest]\nmarkers = slow")
    for file, source in SUITE.items():
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).write_text(f"import pytest, subprocess, sys\n{source}")
    options = ["-p", "tests.support.tiers", "-rA", "--continue-on-collection-errors", "-m", selection]
    variables = {"PYTHONPATH": str(ROOT), "CI": ci, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-P", "-m", "pytest", *options]
    out = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, check=False)
    passed, failed = (rf"(?m)^(?:{outcome}) \S*?([\w.]+)(?: |$)" for outcome in ("PASSED", "FAILED|ERROR"))
    return set(re.findall(passed, out.stdout)), set(re.findall(failed, out.stdout))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("selection", "ci", "passed", "failed"),
    [
        ("not slow", "", {"test_python"}, TOOLS),
        ("not slow", "true", {"test_python"}, TOOLS | SKIPS),
        ("slow", "", {"test_slow_tool", "test_slow_folder"}, set()),
    ],
    ids=["quick", "quick in CI", "slow"],
)
def test_only_slow_tests_may_start_tools_and_none_may_lack_one_in_ci(tmp_path, selection, ci, passed, failed) -> None:
    assert run(tmp_path, selection, ci) == (passed, failed)


@pytest.mark.parametrize("data", [b"\x1f\x8b\x08"])
def test_binary_data_is_kept_out_of_test_ids(request: pytest.FixtureRequest, data: bytes) -> None:
    assert request.node.name.endswith("[data]")


@pytest.mark.parametrize("tries_all", [False, True])
def test_only_the_thorough_run_adds_a_new_seed(monkeypatch: pytest.MonkeyPatch, tries_all: bool) -> None:
    monkeypatch.setattr(seed, "tries_all", lambda: tries_all)
    monkeypatch.setitem(seed.PINNED, "EXAMPLE_SEED", [7])
    assert seed.seeds("EXAMPLE_SEED") == ([1, 7, seed.NEW] if tries_all else [1, 7])
    monkeypatch.setenv("EXAMPLE_SEED", "9")
    assert seed.seeds("EXAMPLE_SEED") == [9]
