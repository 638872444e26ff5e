"""The jobs that carry out the retention policies: they prune the history, finished tasks and old messages."""
