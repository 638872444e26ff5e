"""Calling a task function for one attempt, which a worker and its child processes do alike."""
