"""Which attempts a worker may run only after the cluster has stored their start. Workers and members must agree."""

from kvstore.pb.tasks_pb2 import Task


def runs_at_most_once(task: Task) -> bool:
    return task.HasField("retries") and not task.retries


def needs_start(task: Task, is_suspect: bool) -> bool:
    """Storing a start costs a log entry, so it is done only where a clock or the count of attempts depends on it."""
    return bool(is_suspect or task.run_timeout_ms or task.heartbeat_timeout_ms) or runs_at_most_once(task)
