"""Tests of tests/support/scheduling.py, on a small suite in a separate pytest process."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.scheduling import COMPUTING, FIRST

ROOT = Path(__file__).parent.parent
TEST = """
@pytest.mark.{kind}
def test_{kind}():
    with open("log", "a") as log:
        print("{folder}", "{kind}", os.environ["PYTEST_XDIST_WORKER"], file=log)
"""


def run(folder: Path, files: dict[str, list[str]]) -> list[list[str]]:
    """Run a suite on three workers. Return the folder, kind and worker of each test that ran."""
    (folder / "pytest.ini").write_text("[pytest]\nmarkers =\n alone\n ordinary\n timeout")
    for name, kinds in files.items():
        file = folder / "tests" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("import os, pytest" + "".join(TEST.format(folder=file.parent.name, kind=one) for one in kinds))
    command = [sys.executable, "-P", "-m", "pytest", "-p", "tests.support.scheduling", "-p", "xdist", "-n3"]
    command += ["--dist=loadfile", "--no-loadscope-reorder"]
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout.decode()
    return [line.split() for line in (folder / "log").read_text().splitlines()]


def test_every_test_runs_and_the_background_worker_gets_only_computing_tests(tmp_path: Path) -> None:
    files = {f"e2e/test_{number}.py": ["ordinary", "alone"] for number in range(5)}
    ran = run(tmp_path, files | {"sim/test_a.py": ["ordinary"], "sim/test_b.py": ["ordinary"]})
    assert len(ran) == 12
    assert {folder for folder, _, worker in ran if worker == "gw0"} == {"sim"}


def test_a_single_file_is_not_left_to_the_background_worker(tmp_path: Path) -> None:
    [(_, _, worker)] = run(tmp_path, {"e2e/test_a.py": ["ordinary"]})
    assert worker != "gw0"


def test_listed_files_and_folders_exist() -> None:
    assert [path for path in (*FIRST, *COMPUTING) if not (ROOT / path).exists()] == []
