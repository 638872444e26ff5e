"""Runs the Raft simulator: `python -m tests.sim.raft SEED` or `python -m tests.sim.raft FIRST..LAST`."""

import sys

from tests.sim.raft.cli import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:], "python -m tests.sim.raft"))
