"""The ids that a client generates for tasks, and the names that a program gives within a workflow run."""

import time
from collections.abc import Iterable
from typing import Final

from kvstore.client.durations import InvalidOption
from kvstore.client.logs import Logger
from kvstore.common.task_rules import GENERATED_NS_MAX, SIGNAL_NAME_BYTES_MAX, is_generated_at
from kvstore.common.task_rules import new_id as new_id  # noqa: PLC0414
from kvstore.pb.tasks_pb2 import Task, TaskCompleteRequest

log = Logger(__name__)

_TEN_YEARS_NS: Final = 10 * 365 * 86_400 * 10**9


def is_generated(id_: str, age_ns_max: int = GENERATED_NS_MAX) -> bool:
    """Whether the id comes from `new_id`, and was not chosen by the program."""
    return is_generated_at(id_, time.time_ns(), age_ns_max)


def warn_if_reused(duplicates: Iterable[Task]) -> None:
    """Warn about each duplicate task that has a generated ID and no unique key.

    The program expects such a task to be new, so it does not check whether it was skipped.
    """
    for task in duplicates:
        if is_generated(task.id) and not task.unique_key:
            log.warning("skipped a task that was submitted before; build a new one for each commit", task=task.id)


def stores_ids(request: TaskCompleteRequest) -> bool:
    """Whether the request's result, writes or tasks mention the generated id of a task that has a unique key.

    Such a task is skipped if another task has its unique key. The cluster must then resolve the skipped task's id to
    that other task.
    """
    ids = [task.id.encode() for task in request.tasks if task.unique_key and not is_chosen(task.id)]
    if not ids:
        return False
    encoded = request.SerializeToString()
    return any(encoded.count(id_) > 1 for id_ in ids)  # one occurrence is the task's own `id` field


def is_chosen(id_: str) -> bool:
    """Whether the ID definitely came from the program, as opposed to a `new_id` call in the last ten years."""
    return bool(id_) and not is_generated(id_, _TEN_YEARS_NS)


def check_name(what: str, name: object) -> None:
    """Raise `InvalidOption` unless `name` is valid for `what`, such as "a signal"."""
    if not (isinstance(name, str) and _is_valid_name(name)):
        raise InvalidOption(f"{what} needs a name of 1 to {SIGNAL_NAME_BYTES_MAX} printable bytes, not {name!r:.200}")


def _is_valid_name(name: str) -> bool:
    return name.isprintable() and 0 < len(name.encode()) <= SIGNAL_NAME_BYTES_MAX
