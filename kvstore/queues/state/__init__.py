"""What a committed entry does to tasks, workflow runs and subscriptions. It is deterministic."""
