"""The faults. nemesis.py injects those that a seed has drawn."""
