"""Tests that tests/support/turns.py keeps the kinds of tests apart, on a small suite in a separate pytest process."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parent.parent
# While a test runs, a file with the name of its kind exists. The two calm tests wait for each other.
SUITE = """
import os, pathlib, pytest
from tests.support.waiting import wait_for

def running(): return [file.stem for file in pathlib.Path().glob("*.[0-9]*")]

def run(kind, most):
    (file := pathlib.Path(f"{kind}.{os.getpid()}")).touch()
    for _ in range(200):
        assert running() in [[kind] * count for count in range(1, most + 1)]
    file.unlink()

@pytest.mark.calm
def test_calm_tests_share_a_turn():
    pathlib.Path(f"{os.getpid()}.began").touch()
    wait_for(lambda: len(list(pathlib.Path().glob("*.began"))) == 2)

@pytest.mark.parametrize("kind", [pytest.param(kind, marks=getattr(pytest.mark, kind)) for kind in KINDS * 10])
def test_only_tests_of_one_kind_run_together(kind):
    run(kind, 1 if kind == "alone" else 2)
"""


def test_calm_tests_run_together_and_alone_tests_run_by_themselves(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n calm\n alone\n ordinary")
    (tmp_path / "test_a.py").write_text(f"KINDS = ['alone', 'ordinary', 'calm', 'calm', 'ordinary']{SUITE}")
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.turns", "-p", "xdist", "-n", "2", "--dist=each"]
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout.decode()
