"""Runs the simulation of whole members: `python -m tests.sim.member SEED` or `... FIRST..LAST`."""

import sys

from tests.sim.member.cli import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
