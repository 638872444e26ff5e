"""The effective options of a task, including the defaults."""

from collections.abc import Iterable
from typing import Final

from kvstore.pb.tasks_pb2 import FAILED, Task, TaskDelivery, TaskState

KEEP_MS: Final = 24 * 3_600_000
KEEP_DEAD_LETTER_MS: Final = 7 * KEEP_MS


def with_handlers(tasks: Iterable[Task]) -> list[Task]:
    """Return the tasks, their failure handlers, and the handlers of those."""
    found = list(tasks)
    for task in found:
        if task.HasField("on_failure"):
            found.append(task.on_failure)
    return found


def queues_of(tasks: Iterable[Task]) -> list[str]:
    """Return the queues of the tasks and of their failure handlers."""
    return [task.queue for task in with_handlers(tasks)]


def keep_ms(task: Task | TaskDelivery, state: "TaskState.ValueType") -> int:
    """Return how long a finished task is kept."""
    return task.keep_ms or (KEEP_DEAD_LETTER_MS if state == FAILED else KEEP_MS)
