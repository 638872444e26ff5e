"""One mutant of the server, and the run that must detect it.

A mutant's file has the format of tests/sim/mutants, and `also` includes the edits of mutants from there:

    bug = "what is wrong"
    also = ["S-18_acknowledged_before_the_fsync"]
    workload = "set"
    nemesis = ["power-cut-all"]
    [[edit]]  # file, old, new

The members run a copy of the code with the edits; the harness and the clients do not.
"""

from __future__ import annotations

import contextlib
import io
import shutil
import subprocess
import time
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from tests.jepsen.network import NetworkError
from tests.jepsen.run import HarnessError, Options, Run
from tests.jepsen.verdicts import FAIL, UNDECIDED, Verdict
from tests.sim.mutants.mutant import FOLDER as SIMULATOR
from tests.sim.mutants.mutant import Edit, Mutant, load, mutated

FOLDER = Path(__file__).parent
SECONDS = 20.0
MEMBERS = 3
SEEDS = (1, 2, 3)
SECONDS_MAX = 300.0  # the time allowed to detect a bug, over all seeds


@dataclass(frozen=True)
class Case:
    name: str
    bug: str
    edits: tuple[Edit, ...]
    options: Options

    @property
    def mutant(self) -> Mutant:
        return Mutant(self.name, "", self.bug, "member", self.edits)


@dataclass(frozen=True)
class Found:
    """The result of running one mutant."""

    bug: str
    command: str
    seed: int  # the seed that detected the bug, or 0 if none did
    seconds: float  # the total time of the runs until detection
    verdict: str
    complaint: str
    sound: str  # the result of the same run without the bug: "pass", or its violations


def read_case(path: Path) -> Case:
    fields = tomllib.loads(path.read_text())
    also = [edit for name in fields.pop("also", []) for edit in load(SIMULATOR / f"{name}.toml").edits]
    edits = (*also, *(Edit(**edit) for edit in fields.pop("edit", [])))
    bug = fields.pop("bug")
    nemeses = tuple(fields.pop("nemesis"))
    workload = fields.pop("workload")
    options = Options(workload, nemeses, seconds=SECONDS, members=MEMBERS)
    assert not fields, f"{path.name}: unknown: {', '.join(fields)}"
    return Case(path.stem, bug, edits, options)


def read_cases() -> list[Case]:
    return [read_case(path) for path in sorted(FOLDER.glob("*.toml"))]


@contextmanager
def planted(case: Case, options: Options) -> Iterator[Options]:
    """Yield the options of the same run, but with members that have the bug."""
    with mutated(case.mutant) as root:
        subprocess.run(["chmod", "-R", "a+rX", root], check=True)  # in a container, a member runs as another user
        yield replace(options, code=str(root), bug=case.name)


@contextmanager
def _said_to(path: Path) -> Iterator[None]:
    """Redirect a run's output to verdicts.txt, next to its report."""
    said = io.StringIO()
    try:
        with contextlib.redirect_stdout(said):
            yield
    finally:
        path.mkdir(parents=True, exist_ok=True)
        (path / "verdicts.txt").write_text(said.getvalue())


def _run(options: Options, path: Path) -> list[Verdict]:
    """Do one run, and return the verdicts that did not pass."""
    run = Run(options, path)
    with _said_to(path):
        try:
            run.run()
        except (HarnessError, NetworkError, subprocess.TimeoutExpired) as error:
            return [Verdict("harness", UNDECIDED, [str(error)])]
    return [verdict for verdict in run.verdicts if verdict.result != "pass"]


def check(case: Case, path: Path) -> Found:
    """Run the unmodified server, which must pass, and then the mutant with one seed after another until it fails."""
    shutil.rmtree(path, ignore_errors=True)
    sound = _run(case.options, path / "sound")
    begun = time.monotonic()
    with planted(case, case.options) as faulty:
        for seed in SEEDS:
            options = replace(faulty, seed=seed)
            seen = [one for one in _run(options, path / f"seed-{seed}") if one.result == FAIL]
            seconds = time.monotonic() - begun
            if seen or seconds > SECONDS_MAX:
                break
    first = seen[0] if seen else Verdict("", "", [""])
    return Found(
        case.bug,
        replace(case.options, seed=seed).command,
        seed if seen else 0,
        round(seconds, 1),
        ", ".join(one.name for one in seen),
        first.complaints[0][:200],
        "; ".join(f"{one.name}: {one.complaints[0][:200]}" for one in sound) or "pass",
    )
