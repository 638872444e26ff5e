"""Rules for the options of tasks that both clients and members check."""

from collections.abc import Iterable
from typing import Final

from kvstore.pb.tasks_pb2 import Task

# Apply reads a failure handler with its task's other options, and one entry may dead-letter thousands of tasks.
HANDLER_BYTES_MAX: Final = 8 << 10
HANDLER_DEPTH_MAX: Final = 3


def handler_problem(handler: Task) -> str:
    """Return why a task cannot be a failure handler, or "" if it can."""
    is_grouped = handler.waits_for or handler.then or handler.allow_failures
    if handler.id or handler.unique_key or is_grouped or handler.start_time_ms:
        return "the task in on_failure cannot have an id, a unique key, a start time, a group or allow_failures"
    if handler.ByteSize() > HANDLER_BYTES_MAX:
        return f"the task in on_failure has {handler.ByteSize()} bytes; at most {HANDLER_BYTES_MAX} are allowed"
    for _ in range(HANDLER_DEPTH_MAX):
        if not handler.HasField("on_failure"):
            return ""
        handler = handler.on_failure
    return f"on_failure can be nested at most {HANDLER_DEPTH_MAX} deep"


def newest_option(tasks: Iterable[Task]) -> str:
    """Return the name of an option of the tasks that needs `levels.TRANSACTIONS`, or "" if they have none."""
    for task in tasks:
        if task.HasField("on_failure"):
            return "on_failure"
        if task.deadline_ms or task.allow_failures:
            return "deadline" if task.deadline_ms else "allow_failures"
    return ""
