"""python -m tests.sim.mutants [NAME...]: reintroduces each known bug in a copy of the code, and searches for a
seed that detects it. That seed must pass without the bug.

    --last N     give up on a mutant after seed N (200 for Raft and whole members, 60 at the other levels)
    --compiled   use the compiled build
    --fresh      ignore cached results; by default a mutant is run again only if it or the code has changed

Results are cached in build/mutants.json, keyed by the hashes of the code and of the mutant.
"""

import argparse
import json
import sys

from tests.sim.mutants.compiled import build
from tests.sim.mutants.mutant import FOLDERS, ROOT, Found, fails_unmutated, hunt, load_all, source_of

RESULTS = ROOT / "build" / "mutants.json"
LAST = {"raft": 200, "member": 200}
LAST_OTHERWISE = 60


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", help="only mutants whose names have these prefixes")
    parser.add_argument("--last", type=int, default=0)
    parser.add_argument("--fresh", action="store_true")
    parser.add_argument("--compiled", action="store_true")
    options = parser.parse_args(arguments)
    mutants = [m for m in load_all() if not options.names or m.name.startswith(tuple(options.names))]
    if not mutants:
        parser.error("no mutant has such a name")
    known: dict[str, list[object]] = {}
    if RESULTS.exists() and not options.fresh:
        known = json.loads(RESULTS.read_text())
    sources = {level: source_of(level) for level in FOLDERS}
    built = build(mutants) if options.compiled else None
    caught = 0
    for mutant in mutants:
        key = f"{sources[mutant.level]} {mutant.digest} {options.compiled}"
        if key in known:
            found = Found(*known[key])  # type: ignore[arg-type]
        else:
            found = hunt(mutant, options.last or LAST.get(mutant.level, LAST_OTHERWISE), built)
            if found.seed and fails_unmutated(mutant.level, found.seed, mutant.arguments):
                found = Found(0, found.seconds, f"seed {found.seed} fails without the mutant too: {found.violation}")
            if found.seed:
                known[key] = list(found)
                RESULTS.parent.mkdir(exist_ok=True)
                RESULTS.write_text(json.dumps(known, indent=1))
        caught += bool(found.seed)
        verdict = f"seed {found.seed:<4} {found.seconds:5.1f} s" if found.seed else "NOT CAUGHT       "
        print(f"{verdict}  {mutant.name:<46} {found.violation[:90]}", flush=True)
    print(f"{caught} of {len(mutants)} caught")
    return 0 if caught == len(mutants) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
