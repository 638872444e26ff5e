"""Runs the backup simulation for one SEED or for FIRST..LAST. The exit code is 0 only if there is no violation."""

import argparse
import sys

from raft.testing.sim.campaign import Totals, play
from tests.sim.backups.world import MARKS, Outcome, run

COUNTED = {"operations": "besides the writes: faults, backup jobs, losses and checks", "restores": ""}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.backups", description=__doc__)
    parser.add_argument("seeds", help="SEED or FIRST..LAST")
    parser.add_argument("--verbose", action="store_true", help="print a line for every seed")
    parser.add_argument("--stop", action="store_true", help="stop at the first violation")
    parser.add_argument("--trace", action="store_true", help="print every event")
    options = parser.parse_args()
    first, _, last = options.seeds.partition("..")

    def traced(seed: int) -> Outcome:
        trace: list[str] = []
        outcome = run(seed, trace)
        print("\n".join(trace))
        return outcome

    return play(
        range(int(first), int(last or first) + 1),
        traced if options.trace else run,
        Totals(MARKS, COUNTED),
        lambda seed: f"make sim WHAT=backups SEED={seed} ARGS=--trace",
        verbose=options.verbose,
        stop=options.stop,
    )


if __name__ == "__main__":
    sys.exit(main())
