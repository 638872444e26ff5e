"""Runs the simulation of workflows: `python -m tests.sim.workflows SEED` or `FIRST..LAST`."""

import sys

from raft.testing.sim.campaign import Totals
from tests.sim.seed_range import main
from tests.sim.workflows.checks import MARKS
from tests.sim.workflows.plan import run

if __name__ == "__main__":
    sys.exit(main("workflows", __doc__, run, Totals(MARKS, {"runs": "of ten steps completed"}), traces=True))
