"""What each command of submitters, workers and the leader does to the tasks."""
