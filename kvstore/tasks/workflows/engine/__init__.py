"""Matches a workflow's calls with its journal, and carries out those that are new. Start at scheduler.py."""
