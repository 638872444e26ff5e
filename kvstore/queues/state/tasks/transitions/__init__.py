"""The steps from which lifecycle.py and the commands build the transitions of a task."""
