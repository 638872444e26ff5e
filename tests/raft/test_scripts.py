"""Tests that every Raft script produces the output recorded in it. run_scripts.py rewrites the output; review
the diff.
"""

from pathlib import Path

import pytest

from tests.raft.run_scripts import RULE, ScriptError, run_script

SCRIPTS = sorted((Path(__file__).parent / "scripts").glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script_produces_its_recorded_output(path: Path) -> None:
    text = path.read_text()
    assert run_script(text) == text


def test_script_files_are_found() -> None:
    assert len(SCRIPTS) >= 15


def test_run_script_replaces_the_old_output_up_to_an_empty_line() -> None:
    text = f"cluster nodes=1\nstatus\n{RULE}\nold output\n\nstate 1\n{RULE}\n"
    status = "n1@0 follower leader=none vote=none commit=0 applied=0 last=0@0"
    assert run_script(text) == f"cluster nodes=1\nstatus\n{RULE}\n{status}\n\nstate 1\n{RULE}\n(empty)\n"


@pytest.mark.parametrize(
    "text",
    [
        "status\n----\n",  # no `cluster` command
        "cluster nodes=1\nfly 1\n----\n",
        "cluster wings=2\n----\n",
        "cluster nodes=1\ntick\n----\n",
        "cluster nodes=1\ntick 7\n----\n",
        "cluster nodes=1\n",  # no output section
    ],
)
def test_invalid_script_raises_script_error(text: str) -> None:
    with pytest.raises(ScriptError):
        run_script(text)
