"""Runs search.py with comparisons that can be moved."""

import sys

from tests.properties.levels import mutants

if __name__ == "__main__":
    mutants.install()
    from tests.properties.levels.search import main

    sys.exit(main())
