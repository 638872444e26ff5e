"""The code that calls a task function for one attempt, shared by a worker and its child processes."""
