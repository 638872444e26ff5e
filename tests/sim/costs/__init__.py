"""Counts what a quiet cluster does, without a clock. `python -m tests.sim.costs` prints the counts by function."""
