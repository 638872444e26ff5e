"""The replicated state of task queues, schedules and consumer groups."""
