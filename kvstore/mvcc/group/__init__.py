"""The parts of a WriteGroup (../transaction.py), and those with which ../deletes.py changes one."""
