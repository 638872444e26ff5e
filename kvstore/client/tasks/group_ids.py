"""Assigns the ids of a group's tasks. The final task's worker uses these ids to read the results in order.

A task gets an id that is derived from the final task's id, unless the submitter has chosen an id. Chosen ids are stored
by their position in the group, as a third element of the final task's payload, after the arguments:

    [ARGS, KWARGS, {"0": "first-id", "7": "another-id"}]
"""

import json
import re
from collections.abc import Iterable
from copy import copy

from kvstore.client.durations import InvalidOption
from kvstore.client.task_ids import is_generated
from kvstore.common.queues.task_rules import asked_id
from kvstore.pb.tasks_pb2 import Task


def group_task_id(last_id: str, number: int) -> str:
    """Return the id of a task in a group. The ids sort in submission order and start with the final task's id."""
    return f"{last_id}/{number:06}"


def enroll(tasks: Iterable[Task], final_task: Task) -> list[Task]:
    """Make the tasks members of the group of `final_task`, and return copies of them.

    This sets each task's `id` and `then`, and adds any chosen ids to the final task's payload. The copies let the
    same task be listed twice.
    """
    if isinstance(tasks, Task | None):
        raise InvalidOption(f"a group needs a list of tasks, not {type(tasks).__name__}")
    members = []
    chosen = {}
    for number, task in enumerate(tasks):
        if not isinstance(task, Task):
            raise InvalidOption(f"a group consists of tasks, such as thumbnail.task(name), not {task!r:.200}")
        if _has_chosen_id(task):
            chosen[number] = task.id
        else:
            task.id = group_task_id(final_task.id, number)
        task.then = final_task.id
        members.append(copy(task))
    if chosen:
        open_list = final_task.payload[:-1]  # the JSON list without its closing bracket
        final_task.payload = b"%b,%b]" % (open_list, json.dumps(chosen).encode())
    return members


def chosen_ids(final_task: Task) -> dict[int, str]:
    """Return the ids that the submitter of a group has chosen, by position."""
    try:
        _args, _kwargs, chosen = json.loads(final_task.payload)
        return {int(number): str(id_) for number, id_ in chosen.items()}
    except ValueError, TypeError, AttributeError:  # the payload has no such element
        return {}


def member_ids(final_task: Task, chosen: dict[int, str]) -> list[str]:
    """Return the ids of the tasks for which the final task waits, in order."""
    group = asked_id(final_task.id)  # without the prefix that the cluster adds after a clash of ids
    return [chosen.get(number) or group_task_id(group, number) for number in range(final_task.waits_for)]


def _has_chosen_id(task: Task) -> bool:
    if not task.id:
        return False
    if task.then and re.fullmatch(rf"{re.escape(task.then)}/\d{{6}}", task.id):
        return False  # an id such as FINAL_ID/000007 comes from an earlier `enroll`
    return not is_generated(task.id)
