"""The commands of the guide "Jepsen-style tests" run in Docker, and print what the page shows."""

import subprocess

import pytest

from tests.jepsen.conftest import require
from tests.jepsen.engine import BUILD_SECONDS
from tests.jepsen.probe import BACKENDS, probe
from tests.project.docs.pages import ROOT, blocks, plain

PAGE = ROOT / "docs" / "guides" / "jepsen-style-tests.md"
SOUND, FAULTY = (block.removeprefix("$ ").splitlines() for block in blocks(PAGE, "console"))
VARIATIONS = [command for block in blocks(PAGE, "sh") for command in block.splitlines()]

pytestmark = [pytest.mark.long, pytest.mark.timeout(BUILD_SECONDS + 300)]


def typed(command: str) -> tuple[int, list[str]]:
    """Run a command of the page, and return its exit code and its lines of output."""
    require(BACKENDS["docker"], probe())
    words = ["env", "-u", "MAKELEVEL", "-u", "MAKEFLAGS", "sh", "-c", command]
    done = subprocess.run(words, stdout=subprocess.PIPE, text=True, check=False, cwd=ROOT)
    print(done.stdout)
    return done.returncode, done.stdout.splitlines()


def comparable(lines: list[str]) -> list[str]:
    """Leave out what differs between machines and runs: a private engine, numbers, and which operation was stale."""
    return [plain(line.partition(" explains the ")[0]) for line in lines if not line.startswith(("engine ", "..."))]


def test_partition_test_passes_with_the_documented_output() -> None:
    command, *expected = SOUND
    code, output = typed(command)
    assert code == 0
    assert comparable(output) == comparable(expected)
    assert (ROOT / output[-1]).exists()


def test_checker_reports_the_planted_bug() -> None:
    command, *excerpt = FAULTY
    code, output = typed(command)
    assert code != 0
    assert set(comparable(excerpt)) <= set(comparable(output))


@pytest.mark.parametrize("command", VARIATIONS)
def test_variation_passes_in_docker(command: str) -> None:
    code, output = typed(command)
    assert code == 0
    assert "backend   docker" in output
