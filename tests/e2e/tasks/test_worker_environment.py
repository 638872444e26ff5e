"""Tests the environment that `kvstore worker` gives to an app."""

import subprocess
import sys
from pathlib import Path

from tests.support.cluster import clean_environment


def test_worker_leaves_the_fork_handlers_of_grpcio_alone(tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text("import os; print(os.environ.get('GRPC_ENABLE_FORK_SUPPORT'))")
    environment = clean_environment()
    environment.pop("GRPC_ENABLE_FORK_SUPPORT", None)
    command = [sys.executable, "-m", "kvstore", "worker", "jobs:app"]
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert ended.stdout == "None\n"
