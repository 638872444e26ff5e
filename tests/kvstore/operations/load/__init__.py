"""Tests `kvctl top`, and the log of slow and denied requests."""
