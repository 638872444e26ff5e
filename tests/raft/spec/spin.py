"""Compiles the specification and one of its drivers into a program, with Spin and a C compiler."""

import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

FOLDER = Path(__file__).parent
SPECIFICATION = (FOLDER / "raft.pml").read_text()
ACTIONS = list(dict.fromkeys(re.findall(r"\btook\(([A-Z]\w+)\)", SPECIFICATION)))  # includes the actions' outcomes
INVARIANTS = set(re.findall(r"\binvariant\(([A-Z]\w+),", SPECIFICATION))
MISSING = [program for program in ("spin", "gcc", "tcc") if shutil.which(program) is None]

QUICK = ("tcc",)  # compiles in a moment
FAST = ("gcc", "-O1", "-DNOBOUNDCHECK")  # takes seconds, and the program is several times as fast


def build(
    folder: Path,
    driver: str,
    definitions: Iterable[str] = (),
    compiler: tuple[str, ...] = QUICK,
    specification: str = SPECIFICATION,
) -> Path:
    """Build the verifier of `driver` in `folder`, and return its path."""
    folder.mkdir(parents=True, exist_ok=True)
    for file in (FOLDER / driver, *FOLDER.glob("*.h")):
        shutil.copy(file, folder)
    (folder / "raft.pml").write_text(specification)
    # The search stores every state in full, and without partial order reduction, which a single process does not need.
    options = ["-DSAFETY", "-DNOREDUCE", "-DNOFAIR", "-DNOCOMP", "-DMEMLIM=6000"]
    _run(["spin", *[f"-D{one}" for one in definitions], "-a", driver], folder)
    _run([*compiler, "-w", *options, "-o", "pan", "pan.c"], folder)
    return folder / "pan"


def _run(command: list[str], folder: Path) -> None:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode or "Error" in done.stdout:  # Spin exits with 0 after some errors
        raise RuntimeError(f"{' '.join(command)} failed:\n{done.stdout}{done.stderr}")


def actions_in(output: str) -> Counter[str]:
    """Return how often a verifier took each action."""
    return Counter({name: int(count) for name, count in re.findall(r"^took (\w+) (\d+)$", output, re.MULTILINE)})


def violation_in(output: str) -> str:
    """Return the invariant that a verifier found violated, or another error of the verifier, or ""."""
    found = re.search(r"^pan:\d+: (?:assertion violated )?(.*) \(at depth", output, re.MULTILINE)
    return found[1] if found else ""
