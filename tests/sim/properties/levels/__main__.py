"""Runs search.py with comparisons that can be moved."""

import sys

from tests.sim.properties.levels import mutants

if __name__ == "__main__":
    mutants.install()
    from tests.sim.properties.levels.search import main

    sys.exit(main())
