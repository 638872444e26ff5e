"""Tests `kvstore worker` with an app that cannot be imported."""

import subprocess
import sys
from pathlib import Path

from tests.support.cluster import clean_environment


def test_sys_exit_during_the_app_import_fails_and_names_the_file(tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text("import old_script")
    (tmp_path / "old_script.py").write_text("import sys; sys.exit(0)")
    command = [sys.executable, "-m", "kvstore", "worker", "jobs:app"]
    ended = subprocess.run(command, cwd=tmp_path, env=clean_environment(), capture_output=True, text=True, check=False)
    assert ended.returncode == 1
    assert "old_script.py" in ended.stderr
    assert "sys.exit(0) was called while jobs was being imported" in ended.stderr
