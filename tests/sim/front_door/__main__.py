"""Simulates raft.Member for one SEED or for FIRST..LAST. The exit code is 0 only if there is no violation."""

import argparse
import sys

from raft.testing.sim.campaign import Totals, play
from tests.sim.front_door.world import MARKS, run


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.front_door", description=__doc__)
    parser.add_argument("seeds", help="SEED or FIRST..LAST")
    parser.add_argument("--verbose", action="store_true", help="print a line for every seed")
    parser.add_argument("--stop", action="store_true", help="stop at the first violation")
    options = parser.parse_args()
    first, _, last = options.seeds.partition("..")
    return play(
        range(int(first), int(last or first) + 1),
        run,
        Totals(MARKS, {"reads": ""}),
        lambda seed: f"make sim WHAT=front-door SEED={seed}",
        verbose=options.verbose,
        stop=options.stop,
    )


if __name__ == "__main__":
    sys.exit(main())
