"""The steps with which ../load.py copies a snapshot file into a store."""
