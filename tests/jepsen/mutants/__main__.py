"""python -m tests.jepsen.mutants [NAME...]: injects known bugs into real members, one at a time.

Each bug must be detected within five minutes, and the same run without the bug must pass.
"""

import argparse
import sys

from tests.jepsen.guard import ROOT
from tests.jepsen.mutants.case import SECONDS_MAX, check, read_cases
from tests.jepsen.probe import NETNS, missing, probe
from tests.support.figures import note_failure, note_row
from tests.support.parts import add_part_option

FOLDER = ROOT / "build" / "jepsen"
CANNOT = 3


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.jepsen.mutants", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", help="only mutants whose names have these prefixes")
    add_part_option(parser)
    options = parser.parse_args(arguments)
    cases = [case for case in read_cases() if not options.names or case.name.startswith(tuple(options.names))]
    cases = [case for case in cases if options.part.has(case.name)]
    if why := missing(NETNS, probe()):
        print(f"SKIPPED   backend netns: {why}")
        return CANNOT
    seen = 0
    unsound = []
    for case in cases:
        found = check(case, FOLDER / "mutants" / case.name)
        run = found.command.removeprefix("make jepsen BACKEND=netns ")
        cells = [f"`{run}`", round(found.seconds) if found.seed else "not detected", found.verdict]
        note_row("planted", [f"`{case.name}`: {found.bug}"], cells)
        verdict = f"seed {found.seed} {found.seconds:5.1f} s" if found.seed else "NOT SEEN      "
        complaint = f"{found.verdict}: {found.complaint[:90]}"
        if found.sound != "pass":
            complaint = f"WITHOUT THE BUG {found.sound}; with it {complaint}"
            unsound.append(case.name)
        print(f"{verdict}  {case.name:<34} {complaint}", flush=True)
        is_seen = bool(found.seed) and found.seconds <= SECONDS_MAX
        seen += is_seen
        if not is_seen or case.name in unsound:
            note_failure(case.name)
    without = f"fails in the runs of {', '.join(unsound)}" if unsound else "passes"
    print(f"{seen} of {len(cases)} bugs seen; the server without them {without}")
    return 0 if seen == len(cases) and not unsound else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
