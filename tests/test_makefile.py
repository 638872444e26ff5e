"""Tests `make help`, the targets that take a name in WHAT, and the choice of Python."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

from tests.docs.pages import HARNESS_PAGES

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent
FAMILIES = ("bench", "suite", "sim", "spec", "jepsen")


def make(*words: str) -> subprocess.CompletedProcess[str]:
    command = ["make", "--no-print-directory", *words]
    return subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)


def names(family: str) -> set[str]:
    done = make(family, "WHAT=list")
    assert done.returncode == 0, done.stderr
    return {line.split()[0] for line in done.stdout.splitlines()}


def test_help_fits_on_one_screen() -> None:
    lines = make("help").stdout.splitlines()
    assert 20 < len(lines) <= 35
    assert [line for line in lines if len(line) > 80] == []


@pytest.mark.parametrize(
    ("family", "name", "target"),
    [("bench", "large", "bench-large"), ("suite", "floors", "floors")],
)
def test_a_name_runs_the_same_commands_as_its_unlisted_target(family: str, name: str, target: str) -> None:
    commands = make("-n", family, f"WHAT={name}", "ARGS=--some-flag").stdout
    assert f".{name} --some-flag" in commands
    assert commands == make("-n", target, "ARGS=--some-flag").stdout


@pytest.mark.parametrize("family", FAMILIES)
def test_an_unknown_name_fails_and_lists_the_names(family: str) -> None:
    done = make(family, "WHAT=clean")
    assert done.returncode != 0
    assert done.stdout == make(family, "WHAT=list").stdout != ""


@pytest.mark.parametrize("family", FAMILIES)
def test_the_manual_cites_only_names_that_exist(family: str) -> None:
    pages = {*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *HARNESS_PAGES} - {ROOT / "CHANGELOG.md"}
    text = "\n".join(page.read_text() for page in pages)
    assert set(re.findall(rf"make {family} WHAT=([a-z0-9-]+)", text)) <= {*names(family), "list", "name"}


@pytest.mark.parametrize("minor", [10, 11, 14, 15])
def test_make_accepts_the_same_pythons_as_the_package(tmp_path: Path, minor: int) -> None:
    fake_python = tmp_path / "fake.py"
    fake_python.write_text(f"import sys\nsys.version_info = (3, {minor}, 1)\nif sys.argv[1] == '-c': exec(sys.argv[2])")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]

    done = make(f"{tmp_path}/bin/python", f"VENV={tmp_path}", f"PYTHON={sys.executable} {fake_python}")

    if f"3.{minor}.1" in SpecifierSet(project["requires-python"]):
        assert done.returncode == 0, done.stderr
    else:
        assert done.returncode != 0
        assert "uv python install" in done.stderr
