"""Tests `make help`, the commands that have no target, and the choice of Python."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

from tests.project.docs.pages import HARNESS_PAGES

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]


def make(*words: str) -> subprocess.CompletedProcess[str]:
    command = ["make", "--no-print-directory", *words]
    return subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)


def test_help_fits_on_one_screen() -> None:
    lines = make("help").stdout.splitlines()
    assert 20 < len(lines) <= 35
    assert [line for line in lines if len(line) > 80] == []


def test_help_lists_every_command() -> None:
    (commands,) = re.findall(r"(?m)^\.PHONY: (.*)", make("--print-data-base", "--question", "help").stdout)
    listed = re.findall(r"(?m)^  (\S+)", make("help").stdout)
    assert set(listed) == set(commands.split()) - {"help", "build/unoptimized"}


@pytest.mark.parametrize("words", ["bench WHAT=both", "jepsen WHAT=sick", "sim LEVEL=member N=100"])
def test_a_variable_of_an_earlier_release_is_refused(words: str) -> None:
    done = make("--dry-run", *words.split())
    assert done.returncode != 0
    assert "make takes no" in done.stderr


def test_the_pages_cite_only_modules_that_can_be_run() -> None:
    pages = {*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), ROOT / "bench/README.md", *HARNESS_PAGES}
    text = "\n".join(page.read_text() for page in pages - {ROOT / "CHANGELOG.md"})
    paths = {ROOT / name.replace(".", "/") for name in re.findall(r"-m ((?:tests|tools|bench)(?:\.[a-z_0-9]+)+)", text)}
    assert len(paths) > 20
    assert [path for path in paths if not (path.with_suffix(".py").exists() or (path / "__main__.py").exists())] == []


@pytest.mark.parametrize("minor", [11, 13, 14, 15])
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
