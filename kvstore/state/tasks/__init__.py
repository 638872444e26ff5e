"""The replicated state of task queues and schedules."""
