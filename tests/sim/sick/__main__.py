"""Simulates sick members for one SEED or for FIRST..LAST. The exit code is 0 only if there is no violation."""

import sys

from raft.testing.sim.campaign import Totals
from tests.sim.seed_range import main
from tests.sim.sick.scenarios import MARKS, run

if __name__ == "__main__":
    sys.exit(main("sick", __doc__, run, Totals(MARKS, {}), traces=True))
