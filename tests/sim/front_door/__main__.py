"""Simulates raft.Member for one SEED or for FIRST..LAST. The exit code is 0 only if there is no violation."""

import sys

from tests.sim.front_door.world import MARKS, run
from tests.sim.raft.campaign import Totals
from tests.sim.seed_range import main

if __name__ == "__main__":
    sys.exit(main("front_door", __doc__, run, Totals(MARKS, {"reads": ""})))
