"""Runs the Raft simulator: `python -m tests.sim SEED` or `python -m tests.sim FIRST..LAST`."""

import sys

from raft.testing.sim.cli import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:], "python -m tests.sim"))
