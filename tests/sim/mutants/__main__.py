"""python -m tests.sim.mutants [NAME...]: reintroduces each known bug in a copy of the code, and searches for a
seed that detects it. That seed must pass without the bug.

    --last N     give up on a mutant after seed N (200 for Raft and whole members, 60 at the other levels)
    --compiled   use the compiled build
    --general    search as `make sim` does, with new seeds at all levels, and print the CPU time until the violation
    --minutes M  give up on that search after M minutes of CPU time (10)
"""

import argparse
import sys

from tests.sim.mutants.compiled import build
from tests.sim.mutants.mutant import Found, fails_unmutated, hunt, hunt_at_all_levels, load_all
from tests.support.figures import note_failure, note_row
from tests.support.parts import add_part_option

LAST = {"raft": 200, "member": 200}
LAST_OTHERWISE = 60


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", help="only mutants whose names have these prefixes")
    parser.add_argument("--last", type=int, default=0)
    add_part_option(parser)
    way = parser.add_mutually_exclusive_group()
    way.add_argument("--compiled", action="store_true")
    way.add_argument("--general", action="store_true")
    parser.add_argument("--minutes", type=float, default=10)
    options = parser.parse_args(arguments)
    mutants = [m for m in load_all() if not options.names or m.name.startswith(tuple(options.names))]
    if not mutants:
        parser.error("no mutant has such a name")
    mutants = [mutant for mutant in mutants if options.part.has(mutant.name)]
    built = build(mutants) if options.compiled else None
    missed = []
    for mutant in mutants:
        if options.general:
            found = hunt_at_all_levels(mutant, options.minutes)
        else:
            found = hunt(mutant, options.last or LAST.get(mutant.level, LAST_OTHERWISE), built)
            if found.seed and fails_unmutated(mutant.level, found.seed, mutant.arguments):
                found = Found(0, found.seconds, f"seed {found.seed} fails without the mutant too: {found.violation}")
        if not found.seed:
            missed.append(mutant.name)
            note_failure(mutant.name)
        verdict = f"seed {found.seed}" if found.seed else "NOT CAUGHT"
        unit = "CPU s" if options.general else "s"
        print(f"{verdict:<13} {found.seconds:5.1f} {unit}  {mutant.name:<46} {found.violation[:120]}", flush=True)
    caught = len(mutants) - len(missed)
    note_row("mutants", [], [len(mutants), caught])
    print(f"{caught} of {len(mutants)} caught")
    return 0 if caught == len(mutants) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
