"""`python -m tools.previous_manual`. The arguments go to pytest."""

import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.support.builds import ROOT
from tests.support.releases import previous_release
from tools.previous_manual.edits import Edit, read_edits

TREE = ROOT / "build" / "previous-manual"
PACKAGES = ("kvstore", "raft")
# The release's tests that run blocks in other processes, by their paths in that release. A block in pytest's own
# process would meet the release's code.
TESTS = (
    "tests/docs/test_pages.py::test_shell_examples_run_and_print_the_documented_output",
    "tests/docs/test_pages.py::test_python_examples_run_and_print_the_documented_output",
    "tests/docs/test_pages.py::test_digest_example_of_the_workflow_guide_runs",
    "tests/docs/test_pages.py::test_watch_of_the_readme_replays_the_changes_and_then_waits",
    "tests/docs/test_operating.py::test_documented_steps_deploy_and_repair_a_cluster",
    "tests/docs/test_security.py",
    "tests/docs/test_disaster_recovery.py",
    "tests/docs/test_examples.py::test_projects_pass_their_tests",
    "tests/docs/test_examples.py::test_celery_project_passes_its_test",
    "tests/docs/test_recipes.py::test_recipe_runs_and_passes_its_check",
    "tests/docs/test_grpc.py::test_grpcurl_lists_the_services_and_gets_what_it_has_put",
    "tests/docs/test_grpc.py::test_programs_run_with_generated_stubs[checkout]",
    "tests/docs/test_watches.py::test_kvctl_prints_the_published_events",
    "tests/docs/test_watches.py::test_grpcurl_prints_the_published_events",
    "tests/raft/test_readme.py::test_three_processes_count_together_and_survive_a_kill",
)
# pytest would otherwise load these from today's packages, before the release's packages are imported.
WITHOUT_ENTRY_POINTS = ("-pno:kvstore.testing.plugin", "-pno:raft.testing.plugin")


def build_tree(edits: Sequence[Edit]) -> None:
    """Extract the release and make the edits. Today's packages take the place of its own, but keep its pages."""
    shutil.rmtree(TREE, ignore_errors=True)
    (TREE / "release-code").mkdir(parents=True)
    archive = subprocess.check_output(["git", "archive", previous_release()], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", TREE], input=archive, check=True)
    for package in PACKAGES:
        shutil.move(TREE / package, TREE / "release-code" / package)
        shutil.copytree(ROOT / package, TREE / package)
        for page in (TREE / "release-code" / package).glob("*.md"):
            shutil.copy(page, TREE / package)
    shutil.copy(Path(__file__).with_name("plugin.py"), TREE / "previous_manual_plugin.py")
    for edit in edits:
        edit.make(TREE)


def run_tests(edits: Sequence[Edit], *arguments: str) -> int:
    """Return pytest's exit code."""
    build_tree(edits)
    command = [sys.executable, "-m", "pytest", *WITHOUT_ENTRY_POINTS, "-pprevious_manual_plugin", "-rfEs", *arguments]
    return subprocess.run(command, cwd=TREE, check=False).returncode


def main() -> None:
    edits = read_edits()
    if run_tests(edits, *TESTS, *sys.argv[1:]) != pytest.ExitCode.OK:
        sys.exit("Make the blocks work, or give each an upgrade step and an edit in tools/previous_manual/edits.toml.")
    for edit in edits:
        print(f"Without the edit of {edit.file} for the step {edit.step!r}, its test must fail:", flush=True)
        others = [other for other in edits if other is not edit]
        if run_tests(others, "--tb=line", edit.test) != pytest.ExitCode.TESTS_FAILED:
            sys.exit(f"{edit.test} has not failed, so remove its edit or correct the test's name.")
    print(f"The previous release's manual works. Edits for upgrade steps: {len(edits)}.")


if __name__ == "__main__":
    main()
