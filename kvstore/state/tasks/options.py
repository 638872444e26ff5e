"""The effective options of a task, including the defaults."""

from collections.abc import Iterable
from typing import Final
from zlib import crc32

from kvstore.pb.tasks_pb2 import FAILED, Task, TaskDelivery, TaskState

RETRIES: Final = 3
BACKOFF_MS: Final = 1_000
BACKOFF_MAX_MS: Final = 600_000
KEEP_MS: Final = 24 * 3_600_000
KEEP_DEAD_LETTER_MS: Final = 7 * KEEP_MS


def with_handlers(tasks: Iterable[Task]) -> list[Task]:
    """Return the tasks, their failure handlers, and the handlers of those."""
    found = list(tasks)
    for task in found:
        if task.HasField("on_failure"):
            found.append(task.on_failure)
    return found


def retries(task: Task) -> int:
    return task.retries if task.HasField("retries") else RETRIES


def backoff_ms(task: Task, attempt: int) -> int:
    """Return the exponential backoff. A deterministic jitter of up to half spreads out tasks that failed together."""
    longest = task.backoff_max_ms or BACKOFF_MAX_MS
    full = min((task.backoff_ms or BACKOFF_MS) << min(attempt - 1, 40), longest)
    return full - (full // 2) * (crc32(b"%b%d" % (task.id.encode(), attempt)) & 0xFFFF) // 0xFFFF


def keep_ms(task: TaskDelivery, state: "TaskState.ValueType") -> int:
    """Return how long a finished task is kept."""
    return task.keep_ms or (KEEP_DEAD_LETTER_MS if state == FAILED else KEEP_MS)
