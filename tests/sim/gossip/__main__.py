"""Runs the gossip simulation: `python -m tests.sim.gossip FIRST..LAST [--stop]`, or `... figures [MEMBERS]`."""

import sys

from tests.sim.gossip.figures import report
from tests.sim.gossip.seeds import run


def main(arguments: list[str]) -> int:
    what, *rest = arguments or ["1..100"]
    if what == "figures":
        report(int(rest[0]) if rest else 1000)
        return 0
    first, _, last = what.partition("..")
    played = failures = 0
    for seed in range(int(first), int(last or first) + 1):
        played += 1
        violation, digest = run(seed)
        if violation:
            failures += 1
            print(f"seed {seed} hash {digest} {violation}\nrepro: python -m tests.sim.gossip {seed}", flush=True)
            if "--stop" in rest:
                break
    print(f"{played} seeds, {failures} violations")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
