"""Checks the specification of Raft, and the code against it (tests/raft/spec/README.md).

    models [NAME...]      search each model exhaustively
    bugs [NAME...]        find a counterexample for each planted bug
    traces FIRST..LAST    validate the simulator's traces of these seeds
    trace SEED            print one trace
    mutants [PREFIX...]   count the mutants of raft/core that trace validation rejects

The verifiers and counterexamples are written to build/spec.
"""

import argparse
import sys
from pathlib import Path

from tests.raft.spec import spin
from tests.raft.spec.models import BUGS, MODELS, REQUIRED, Search, search
from tests.raft.spec.mutants import SURVIVORS, core_mutants, first_rejection
from tests.raft.spec.recorder import record
from tests.raft.spec.traces import validate_seeds

BUILD = Path(__file__).parents[3] / "build" / "spec"
MUTANT_SEEDS = 200  # as in `python -m tests.sim.mutants`
SURVIVOR_SEEDS = 10  # few seeds for the mutants in SURVIVORS, since no trace rejects them


def report(name: str, found: Search) -> None:
    verdict = "exhaustive, no violation" if found.exhaustive else "NOT EXHAUSTIVE"
    if found.violation:
        path = BUILD / name / "counterexample.txt"
        path.write_text(f"{found.counterexample}\nThe last step violates {found.violation}.\n")
        verdict = f"violates {found.violation} in {found.counterexample.count('    |') + 1} transitions: {path}"
    figures = f"{found.states:>11,} states {found.transitions:>12,} transitions {found.seconds:4.0f} s"
    print(f"{name:<34}{figures} {found.megabytes:>5,} MB  {verdict}", flush=True)


def models(names: list[str]) -> bool:
    passed = True
    taken = set()
    for name in names or MODELS:
        found = search(BUILD / name, MODELS[name])
        report(name, found)
        taken |= set(found.actions)
        missing = [action for action in REQUIRED[name] if action not in found.actions]
        if missing:
            print(f"{name} MUST TAKE: {', '.join(missing)}")
        passed &= found.exhaustive and not missing
    never = [action for action in spin.ACTIONS if action not in taken]
    print(f"never taken: {', '.join(never) or 'none'}")
    return passed and bool(names or not never)  # untaken actions fail only a run of all models


def bugs(names: list[str]) -> bool:
    missed = 0
    for name in names or BUGS:
        found = search(BUILD / name, MODELS[BUGS[name].model], BUGS[name])
        report(name, found)
        missed += found.violation != BUGS[name].violates
    return not missed


def traces(names: list[str]) -> bool:
    first, _, last = (names[0] if names else "1..1000").partition("..")
    return validate_seeds(spin.build(BUILD / "replay", "replay.pml"), range(int(first), int(last or first) + 1))


def trace(names: list[str]) -> bool:
    print(*record(int(names[0]) if names else 1).lines, sep="\n")
    return True


def mutants(names: list[str]) -> bool:
    program = spin.build(BUILD / "replay", "replay.pml")
    chosen = [mutant for mutant in core_mutants() if mutant.name.startswith(tuple(names) or "")]
    survivors = []
    for mutant in chosen:
        rejection = first_rejection(program, mutant, SURVIVOR_SEEDS if mutant.name in SURVIVORS else MUTANT_SEEDS)
        if not rejection:
            survivors.append(mutant.name)
        print(f"{mutant.name}: {rejection or 'SURVIVES: ' + SURVIVORS.get(mutant.name, 'unexpectedly')}", flush=True)
    print(f"{len(chosen) - len(survivors)} of {len(chosen)} mutants are rejected")
    return all(name in SURVIVORS for name in survivors)


def main() -> int:
    commands = {command.__name__: command for command in (models, bugs, traces, trace, mutants)}
    parser = argparse.ArgumentParser(
        "python -m tests.raft.spec", None, __doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("command", choices=commands)
    parser.add_argument("names", nargs="*")
    options = parser.parse_args()
    known = {"models": MODELS, "bugs": BUGS}.get(options.command)
    if known is not None and not set(options.names) <= set(known):
        parser.error(f"the names are: {', '.join(known)}")
    if spin.MISSING:
        parser.error(f"install these programs first: {', '.join(spin.MISSING)}")
    return 0 if commands[options.command](options.names) else 1


if __name__ == "__main__":
    sys.exit(main())
