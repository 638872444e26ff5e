"""python -m tests.jepsen.mutants [NAME...]: injects known bugs into real members, one at a time.

Each bug must be detected within five minutes, and the same run without the bug must pass.

    --fresh      discard earlier results; by default, only mutants without a result for this commit are run
    --table      run nothing, and write this commit's results to docs/internals/fault-injection.md

Results are kept by commit in build/jepsen/mutants.json. Results of a tree with uncommitted changes are not reused.
"""

import argparse
import json
import sys
from dataclasses import asdict

from tests.jepsen.guard import ROOT
from tests.jepsen.mutants.case import SECONDS_MAX, Found, check, read_cases
from tests.jepsen.probe import NETNS, missing, probe
from tests.jepsen.report import commit
from tests.support.releases import SERVER_CODE, build_name

FOLDER = ROOT / "build" / "jepsen"
RESULTS = FOLDER / "mutants.json"
DOCUMENT = ROOT / "docs/internals/fault-injection.md"
BEGIN = "<!-- mutants: made by `make jepsen-mutants ARGS=--table` -->"
END = "<!-- end of mutants -->"
CODE = (*SERVER_CODE, "tests/jepsen", "tests/support", "tests/sim/mutants")  # the code that a result depends on
LACKING = 2
CANNOT = 3


def table(known: dict[str, Found]) -> str:
    rows = [
        f"Measured on {build_name(commit())}, with three members.\n",
        "| mutant | run | detected after | failed verdicts |",
        "| --- | --- | --- | --- |",
    ]
    for name, found in sorted(known.items()):
        seen = f"{found.seconds:.0f} s" if found.seed else "NOT SEEN"
        options = found.command.removeprefix("make jepsen BACKEND=netns ")
        rows.append(f"| `{name}`: {found.bug} | `{options}` | {seen} | {found.verdict} |")
    return "\n".join(rows)


def write_table(known: dict[str, Found]) -> None:
    before, _, rest = DOCUMENT.read_text().partition(BEGIN)
    DOCUMENT.write_text(f"{before}{BEGIN}\n\n{table(known)}\n\n{END}{rest.partition(END)[2]}")


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.jepsen.mutants", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", help="only mutants whose names have these prefixes")
    parser.add_argument("--fresh", action="store_true")
    parser.add_argument("--table", action="store_true")
    options = parser.parse_args(arguments)
    at = commit(CODE)
    kept = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    known: dict[str, Found] = {}
    if not (options.fresh or at.endswith("+")):
        known = {name: Found(**found) for name, found in kept.get(at, {}).items()}
    cases = [case for case in read_cases() if not options.names or case.name.startswith(tuple(options.names))]
    if options.table:
        if lacking := [case.name for case in cases if case.name not in known]:
            print(f"not run at {at}: {', '.join(lacking)}\ncommit all changes, then run `make jepsen WHAT=mutants`")
            return LACKING
        write_table(known)
        return 0
    if why := missing(NETNS, probe()):
        print(f"SKIPPED   backend netns: {why}")
        return CANNOT
    seen = 0
    unsound = []
    for case in cases:
        if case.name not in known:
            known[case.name] = check(case, FOLDER / "mutants" / case.name)
            kept[at] = {name: asdict(found) for name, found in known.items()}
            RESULTS.write_text(json.dumps(kept, indent=1))
        found = known[case.name]
        verdict = f"seed {found.seed} {found.seconds:5.1f} s" if found.seed else "NOT SEEN      "
        complaint = f"{found.verdict}: {found.complaint[:90]}"
        if found.sound != "pass":
            complaint = f"WITHOUT THE BUG {found.sound}; with it {complaint}"
            unsound.append(case.name)
        print(f"{verdict}  {case.name:<34} {complaint}", flush=True)
        seen += bool(found.seed) and found.seconds <= SECONDS_MAX
    without = f"fails in the runs of {', '.join(unsound)}" if unsound else "passes"
    print(f"{seen} of {len(cases)} bugs seen; the server without them {without}")
    return 0 if seen == len(cases) and not unsound else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
