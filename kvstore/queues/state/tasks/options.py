"""The effective options of a task, including the defaults."""

from collections.abc import Iterable
from typing import Final

from kvstore.common import levels
from kvstore.pb.tasks_pb2 import FAILED, Task, TaskDelivery, TaskState
from kvstore.queues.state.tasks.ledger.index import TASK_BYTES

KEEP_MS: Final = 24 * 3_600_000
KEEP_DEAD_LETTER_MS: Final = 7 * KEEP_MS  # only below levels.NO_EVICTION; see `stays_as_dead_letter`
_NOTE_BYTES: Final = 100  # room for an error or an id that the cluster writes itself


def with_handlers(tasks: Iterable[Task]) -> list[Task]:
    """Return the tasks, their failure handlers, and the handlers of those."""
    all_tasks = list(tasks)
    for task in all_tasks:  # the list grows during the loop
        if task.HasField("on_failure"):
            all_tasks.append(task.on_failure)
    return all_tasks


def queues_of(tasks: Iterable[Task]) -> list[str]:
    """Return the queues of the tasks and of their failure handlers."""
    return [task.queue for task in with_handlers(tasks)]


def failure_bytes(task: Task) -> int:
    """Return the space to reserve for the task's failure: its handler, or the error text of a timeout.

    The cluster writes those itself, at a time when there is no request that a quota could refuse.
    """
    if task.HasField("on_failure"):
        handler = task.on_failure
        failure = len(task.id) + len(task.queue) + len(task.name) + 2 * _NOTE_BYTES
        return TASK_BYTES + handler.ByteSize() + failure + failure_bytes(handler)
    if task.start_timeout_ms or task.deadline_ms:
        return _NOTE_BYTES
    return 0


def keep_ms(task: Task | TaskDelivery, state: TaskState.ValueType) -> int:
    """Return how long a finished task is kept."""
    if task.keep_ms:
        return task.keep_ms
    return KEEP_DEAD_LETTER_MS if state == FAILED else KEEP_MS


def stays_as_dead_letter(task: Task, level: int) -> bool:
    """Whether a dead letter outlives its timer. Deciding that late also saves those from before the upgrade."""
    has_own_retention = task.keep_ms != 0 and not task.is_prunable
    return level >= levels.NO_EVICTION and not has_own_retention
