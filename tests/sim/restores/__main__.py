"""Simulates restores for one SEED or for FIRST..LAST. The exit code is 0 only if there is no violation."""

import sys

from tests.sim.raft.campaign import Totals
from tests.sim.restores.world import MARKS, run
from tests.sim.seed_range import main

if __name__ == "__main__":
    sys.exit(main("restores", __doc__, run, Totals(MARKS, {"recoveries": ""}), traces=True))
