"""Loads a mutant, applies it to a copy of the code, and searches for a seed that detects it.

A mutant's `level` names the simulator that must detect it: "raft" (the default) for Raft alone, "member" for the whole
product, "gossip", "backups", "restores" or "raft_member". "apply" and "isolation" name tests in tests/sim/properties.
`arguments` go to the simulator, and save time by naming the workloads and faults that matter. At the level "test",
they name the tests of which one must fail. "paper" stands for the tests of the core's rules in tests/raft/paper.
"""

import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[3]
FOLDER = Path(__file__).parent
MODULES = {
    "paper": "pytest",
    "test": "pytest",
    "apply": "tests.sim.properties.apply",
    "isolation": "tests.sim.properties.isolation",
}


class Found(NamedTuple):
    seed: int  # 0: not found
    seconds: float  # how long the search took
    violation: str


@dataclass(frozen=True)
class Edit:
    file: str
    old: str
    new: str


@dataclass(frozen=True)
class Mutant:
    name: str
    scenario: str
    bug: str
    level: str
    edits: tuple[Edit, ...]
    arguments: tuple[str, ...] = ()

    @property
    def files(self) -> set[str]:
        return {edit.file for edit in self.edits}

    def edited(self, file: str, text: str) -> str:
        for edit in self.edits:
            if edit.file == file:
                found = text.count(edit.old)
                assert found == 1, f"{self.name}: its text occurs {found} times in {file}; bring the mutant up to date"
                text = text.replace(edit.old, edit.new)
        return text

    def apply(self, root: Path) -> None:
        for file in self.files:
            path = root / file
            # A compiled module already contains the mutant (compiled.py)
            if not any(path.parent.glob(f"{path.stem}.*.so")):
                path.write_text(self.edited(file, path.read_text()))


def load(path: Path) -> Mutant:
    fields = tomllib.loads(path.read_text())
    edits = tuple(Edit(**edit) for edit in fields["edit"])
    level = fields.get("level", "raft")
    arguments = ("--noconftest", "tests/raft/paper") if level == "paper" else tuple(fields.get("arguments", "").split())
    return Mutant(path.stem, fields["scenario"], fields["bug"], level, edits, arguments)


def load_all() -> list[Mutant]:
    return [load(path) for path in sorted(FOLDER.glob("*.toml"))]


@contextmanager
def mutated(mutant: Mutant, built: Path | None = None, *, has_all_levels: bool = False) -> Iterator[Path]:
    """Yield a temporary directory with a copy of the simulator and of the code, to which the mutant is applied."""
    with tempfile.TemporaryDirectory(prefix="mutant-") as name:
        root = Path(name)
        if built is not None:
            shutil.copytree(built, root, ignore=shutil.ignore_patterns("build", "deploy"), dirs_exist_ok=True)
            mutant.apply(root)
            yield root
            return
        # Skip bytecode that is being written, and the compiled modules of `make build`, which would hide the edit.
        ignore = shutil.ignore_patterns("*.pyc.*", "*.so")
        shutil.copytree(ROOT / "raft", root / "raft", ignore=ignore)
        if has_all_levels or mutant.level != "raft":
            shutil.copytree(ROOT / "kvstore", root / "kvstore", ignore=ignore)
            shutil.copy(ROOT / "pyproject.toml", root)
            shutil.copytree(ROOT / "tests", root / "tests", ignore=ignore)
            mutant.apply(root)
            yield root
            return
        shutil.copytree(ROOT / "tests/sim/raft", root / "tests/sim/raft", ignore=ignore)
        (root / "tests/raft").mkdir()
        for file in ("tests/__init__.py", "tests/sim/__init__.py", "tests/raft/__init__.py", "tests/raft/describe.py"):
            shutil.copy(ROOT / file, root / file)
        mutant.apply(root)
        yield root


def simulate(root: Path, *arguments: str, level: str = "raft", mutant: str = "") -> subprocess.CompletedProcess[str]:
    """Run the simulator of the given level on the code in `root`."""
    return subprocess.run(
        [sys.executable, "-m", MODULES.get(level, f"tests.sim.{level}"), *arguments],
        cwd=root,
        env={**os.environ, "PYTHONPATH": str(root), "PYTHONDONTWRITEBYTECODE": "1", "MUTANT": mutant},
        capture_output=True,
        text=True,
        check=False,
    )


def failing_test(mutant: Mutant, built: Path | None = None) -> str:
    """Return the name of the first of the mutant's tests that fails with it, or ""."""
    with mutated(mutant, built) as root:
        result = simulate(root, "-xq", "-m", "", *mutant.arguments, level="test", mutant=mutant.name)
    assert result.returncode in {0, 1}, f"{mutant.name}: {result.stdout}{result.stderr}"
    failed = re.search(r"^FAILED \S+?::(\w+)", result.stdout, re.MULTILINE)
    return failed[1] if failed else ""


@cache
def fails_unmutated(level: str, seed: int, arguments: tuple[str, ...]) -> bool:
    """Whether the seed fails without a mutant too. A broken simulator would otherwise seem to detect every bug."""
    first = ("-xq", "-m", "") if MODULES.get(level) == "pytest" else (str(seed),)
    return simulate(ROOT, *first, *arguments, level=level).returncode != 0


def hunt(mutant: Mutant, last: int, built: Path | None = None) -> Found:
    """Return the first seed from 1 to `last` that ends in a violation with this mutant."""
    begin = time.monotonic()
    if MODULES.get(mutant.level) == "pytest":
        failed = failing_test(mutant, built)
        return Found(int(bool(failed)), time.monotonic() - begin, failed)
    with mutated(mutant, built) as root:
        result = simulate(root, f"1..{last}", "--stop", *mutant.arguments, level=mutant.level, mutant=mutant.name)
    seconds = time.monotonic() - begin
    assert result.returncode in {0, 1}, f"{mutant.name}: {result.stderr}"
    seed = re.search(r"^seed (\d+) .*?hash \w+ (.*)", result.stdout, re.MULTILINE)
    if seed is None:
        assert result.returncode == 0, f"{mutant.name}: {result.stdout}{result.stderr}"
        return Found(0, seconds, "")
    return Found(int(seed[1]), seconds, seed[2])


def hunt_at_all_levels(mutant: Mutant, minutes: float) -> Found:
    """Run `make sim` with this mutant: new seeds, and no hint at the level or the workload. The time is CPU time."""
    first = str(random.randrange(1, 10**8))
    with mutated(mutant, has_all_levels=True) as root:
        result = simulate(root, first, f"--minutes={minutes}", level="levels")
    spent = re.search(r"violation after \d+ seeds and (\S+) CPU seconds$", result.stdout)
    assert spent is not None, f"{mutant.name}: {result.stdout}{result.stderr}"
    replay = re.search(r"^repro: python (-m \S+ (\d+).*)$", result.stdout, re.MULTILINE)
    if replay is None:
        return Found(0, float(spent[1]), "")

    seed = int(replay[2])
    unmutated = subprocess.run([sys.executable, *replay[1].split()], cwd=ROOT, capture_output=True, check=False)
    if unmutated.returncode:
        return Found(0, float(spent[1]), f"this fails without the mutant too: python {replay[1]}")
    return Found(seed, float(spent[1]), result.stdout.splitlines()[0])
