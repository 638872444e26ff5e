"""Trace validation: replays the simulator's traces against the specification (replay.pml)."""

import re
import subprocess
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from tests.raft.spec import spin
from tests.raft.spec.recorder import record

CONTEXT_LINES = 12  # how many lines before a rejected one are shown
COVERING_SEEDS = 1000  # a run with at least this many traces must take every action


@dataclass(frozen=True)
class Verdict:
    rejection: str  # "" if the trace is accepted
    line: int  # the last line that was read, from 1
    actions: Counter[str]


def validate(program: Path, lines: list[str]) -> Verdict:
    """Replay a trace with the verifier of replay.pml."""
    done = subprocess.run(
        [program, "-n", "-w10", f"-m{3 * len(lines) + 100}"],  # -m is the depth of the search
        input="".join([f"{line}\n" for line in lines]),
        cwd=program.parent,
        capture_output=True,
        text=True,
        check=False,
    )
    output = done.stdout
    position = re.search(r"^line (\d+)$", output, re.MULTILINE)
    rejected = re.search(r"^rejected: (.*)", output, re.MULTILINE)
    violation = spin.violation_in(output)
    # Any other error of the verifier, such as a full array, says nothing about the code.
    if position is None or not (rejected or violation in spin.INVARIANTS or output.startswith("accepted\n")):
        raise RuntimeError(f"the verifier exited with {done.returncode} and no verdict:\n{output}{done.stderr}")
    rejection = rejected[1] if rejected else violation and f"it violates {violation}"
    return Verdict(rejection, int(position[1]), spin.actions_in(output))


def validate_seeds(program: Path, seeds: Iterable[int], *, mutated: bool = False) -> bool:
    """Validate the trace of each seed, and print the sums. Return whether all are accepted.

    A run of COVERING_SEEDS or more also fails if some action is never taken.

    With `mutated` code, stop at the first rejection. An exception in the simulation does not count as one.
    """
    actions: Counter[str] = Counter()
    first_seeds: dict[str, int] = {}
    accepted = failed = lines = deferring = 0
    for seed in seeds:
        recording = record(seed)
        verdict = validate(program, recording.lines)
        if verdict.rejection:
            shown = recording.lines[max(verdict.line - CONTEXT_LINES, 0) : verdict.line]
            print(*[f"    {line[:116]}" for line in shown], sep="\n")
            print(f"seed {seed} is rejected at line {verdict.line} ({shown[-1].split()[0]}): {verdict.rejection}")
            if mutated:
                return False
        elif recording.error and not mutated:
            print(f"seed {seed} ends with {recording.error}")
        if verdict.rejection or (recording.error and not mutated):
            failed += 1
            continue
        actions += verdict.actions
        first_seeds = dict.fromkeys(verdict.actions, seed) | first_seeds
        accepted = accepted + 1
        lines = lines + verdict.line
        deferring = deferring + recording.deferring
    for name in spin.ACTIONS:
        print(f"{name:<22}{actions[name]:>12,}  first in seed {first_seeds.get(name, '-')}")
    never = [name for name in spin.ACTIONS if not actions[name]]
    print(f"never taken: {', '.join(never) or 'none'}")
    print(f"{accepted:,} of {accepted + failed:,} traces accepted: {lines:,} lines, {deferring:,} Readys with deferral")
    return not failed and not (never and accepted >= COVERING_SEEDS)
