"""The projects in examples/ pass their own tests, without a warning."""

import os
import subprocess
import sys

import pytest

from tests.docs.pages import ROOT
from tests.support.cluster import clean_environment
from tests.support.quiet.plugin import Quiet

pytestmark = pytest.mark.slow

EXAMPLES = ROOT / "examples"


def run_tests(quiet: Quiet, *selection: str, **variables: str) -> None:
    plugins = ["-p", "kvstore.testing.plugin", "-p", "no:cacheprovider"]
    options = ["-c", os.devnull, "--rootdir=.", "-W", "error"]
    result = subprocess.run(
        [sys.executable, "-P", "-m", "pytest", *plugins, *options, *selection],
        cwd=EXAMPLES,
        env={**clean_environment(), **quiet.environment, **variables, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "skipped" not in result.stdout


def test_projects_pass_their_tests(quiet: Quiet) -> None:
    # The Django example requests the invoice of an order that does not exist.
    quiet.allow("there is no order 0", "write_invoice state=FAILED", "task dead-lettered .*write_invoice")
    run_tests(quiet, "--ignore=celery", ".")


def test_celery_project_passes_its_test(quiet: Quiet) -> None:
    """It runs alone, because Celery's test worker changes the logging of its process."""
    quiet.allow("soup")  # the example orders an item that does not exist
    run_tests(quiet, "celery", WORKER_LOGLEVEL="warning")
