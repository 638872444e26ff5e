"""The replicated state of subscriptions. A consumer group is a task queue, so this builds on state/tasks."""
