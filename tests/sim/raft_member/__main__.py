"""Simulates raft.Member for one SEED or for FIRST..LAST. The exit code is 0 only if there is no violation."""

import sys

from tests.sim.raft.campaign import Totals
from tests.sim.raft_member.world import MARKS, run
from tests.sim.seed_range import main

if __name__ == "__main__":
    sys.exit(main("raft_member", __doc__, run, Totals(MARKS, {"reads": ""})))
