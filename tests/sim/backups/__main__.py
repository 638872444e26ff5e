"""Runs the backup simulation for one SEED or for FIRST..LAST. The exit code is 0 only if there is no violation."""

import sys

from tests.sim.backups.world import MARKS, run
from tests.sim.raft.campaign import Totals
from tests.sim.seed_range import main

COUNTED = {"operations": "besides the writes: faults, backup jobs, losses and checks", "restores": ""}


if __name__ == "__main__":
    sys.exit(main("backups", __doc__, run, Totals(MARKS, COUNTED), traces=True))
