"""`kvctl task`: the subcommands for tasks, workflow runs, queues and schedules."""
