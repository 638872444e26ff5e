"""Reads the pages of the lists of tasks (lists.py) and of schedules."""
