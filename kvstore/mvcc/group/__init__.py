"""The parts of a WriteGroup (../transaction.py), which holds the uncommitted changes of some log entries."""
