"""What the leader proposes for task queues as time passes: expired timers and cron schedules."""
