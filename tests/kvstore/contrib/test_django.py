"""Runs the Django example and django_cases.py in a process of their own, because Django's settings are global."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import clean_environment

ROOT = Path(__file__).parents[3]


@pytest.mark.slow
def test_django_example_and_backend_tests_pass(tmp_path: Path) -> None:
    options = ["-p", "kvstore.testing.plugin", "-p", "no:cacheprovider", "-c", os.devnull, "--noconftest"]
    files = [ROOT / "examples/django/test_shop.py", Path(__file__).with_name("django_cases.py")]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, f"--rootdir={ROOT}", f"--basetemp={tmp_path}", *files],
        env={**clean_environment(), "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
