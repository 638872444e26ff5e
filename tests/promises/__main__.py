"""Run a release's examples, manual and tests of public interfaces against the working tree or another commit."""

import argparse
import os
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.promises import results
from tests.promises.selection import selected_files
from tests.promises.tree import build, commit_id
from tests.support.figures import FILE_VARIABLE, note, note_missing
from tests.support.parts import add_part_option


def run_pytest(tree: Path, files: list[str], workers: int) -> bool:
    """Run the tests that have no result yet, and return whether pytest got to the end."""
    programs = tree / ".venv" / "bin"
    command = [
        *(programs / "python", "-m", "pytest", "-p", "tests.promises.plugin", "-m", "not long"),
        *(f"--numprocesses={workers}", "--dist=loadfile", "--max-worker-restart=0"),
        *("--continue-on-collection-errors", "--tb=native", "--durations=20"),
        *files,
    ]
    environment = os.environ | {
        "PATH": f"{programs}:{os.environ['PATH']}",
        "KVSTORE_TEST_SERVERS": "kvstore",  # the client's tests would otherwise be repeated on etcd
    }
    environment.pop(FILE_VARIABLE, None)  # what the release's programs note is not this run's result
    log = tree / "pytest.log"
    print(f"running {len(files)} files; the progress and the tracebacks are in {log}", flush=True)
    with log.open("a") as output:
        process = subprocess.run(command, cwd=tree, env=environment, stdout=output, stderr=output, check=False)
    return process.returncode in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED)


def kill_leftovers(tree: Path) -> None:
    """Kill what the tests of a dead process have started. Nothing else runs from the folder's .venv."""
    for process in psutil.process_iter(["cmdline"]):
        command = process.info["cmdline"]
        if command and Path(command[0]).is_relative_to(tree / ".venv"):
            with suppress(psutil.NoSuchProcess):
                process.kill()


def run_tests(tree: Path, files: list[str], workers: int) -> bool:
    """Like `run_pytest`, but go on with the other tests after one has killed its process."""
    while True:
        unfinished = results.count_unfinished(tree)
        has_finished = run_pytest(tree, files, workers)
        if results.count_unfinished(tree) == unfinished:
            return has_finished
        kill_leftovers(tree)


def note_outcomes(outcomes: list[results.Result]) -> None:
    broken = {result.function for result in outcomes if result.outcome in ("failed", "unfinished")}
    note(**Counter(result.outcome for result in outcomes), failures=sorted(broken))
    for function in sorted({result.function for result in outcomes if result.is_left_out}):
        note_missing(function)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.promises", description=__doc__)
    parser.add_argument("release", help="the commit whose programs must keep working")
    parser.add_argument("paths", nargs="*", help="run only the selected files whose paths begin like this")
    parser.add_argument("--package", help="the commit to test instead of the working tree")
    parser.add_argument("--workers", type=int, default=2, help="the number of pytest's processes")
    add_part_option(parser)
    options = parser.parse_intermixed_args()

    try:
        release = commit_id(options.release)
        tree = build(release, options.package)
    except subprocess.CalledProcessError as error:
        sys.exit(f"{' '.join(error.cmd)} failed; a shallow clone needs `git fetch --unshallow`")
    files = selected_files(tree)
    for path in options.paths:
        if not any(file.startswith(path) for file in files):
            parser.error(f"no selected file of the release begins with {path}")
    if options.paths:
        files = [file for file in files if file.startswith(tuple(options.paths))]
    files = [file for file in files if options.part.has(file)]
    if not files:
        parser.error("this part has no file")

    results.begin(tree, release)
    try:
        has_finished = run_tests(tree, files, options.workers)
    except KeyboardInterrupt:  # the tests that were running are unfinished, which says nothing about them
        note_outcomes([result for result in results.load(tree).values() if result.outcome != "unfinished"])
        raise
    # A failed import is saved under the name of its file or folder.
    outcomes = [
        result
        for result in results.load(tree).values()
        if "::" not in result.test or result.test.partition("::")[0] in files
    ]
    is_kept = results.report(outcomes)
    note_outcomes(outcomes)
    if not has_finished:
        sys.exit("pytest stopped early")
    if not is_kept:
        sys.exit(1)
    shutil.rmtree(tree, ignore_errors=True)


if __name__ == "__main__":
    main()
