"""Reads the results of a group for its final task."""

import asyncio
from contextlib import suppress
from typing import Final, TypeAlias

from kvstore.client.errors import NotFound, PermissionDenied
from kvstore.client.tasks import TaskCalls, TaskInfo
from kvstore.client.tasks.group_ids import chosen_ids, member_ids
from kvstore.common.reserved import QUALIFIED_ID
from kvstore.common.task_rules import asked_id
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.errors import TaskCancelled, TaskFailed

GroupResult: TypeAlias = tuple[str, bytes] | TaskFailed | TaskCancelled  # (task name, encoded result), or an error

RESULTS_MAX: Final = 1000  # maximum number of tasks to list in one request
READS_MAX: Final = 50  # maximum number of concurrent reads for tasks with user-chosen ids


async def group_results(tasks: TaskCalls, last: Task) -> list[GroupResult]:
    """Return the result of each task that `last` has waited for, in submission order."""
    chosen = chosen_ids(last)
    ids = member_ids(last, chosen)
    prefix_of_derived = f"{asked_id(last.id)}/"
    wanted = set(chosen.values())
    found: dict[str, GroupResult] = {}

    def take(page: list[TaskInfo]) -> None:
        for one in page:
            id_ = asked_id(one.id)
            if one.then == last.id and (id_ in wanted or id_.startswith(prefix_of_derived)):
                found[id_] = _result(one)

    unread = list(chosen.values())
    while unread:
        take([one for one in await asyncio.gather(*[_get(tasks, id_) for id_ in unread[:READS_MAX]]) if one])
        del unread[:READS_MAX]
    # Also list tasks under QUALIFIED_ID, the prefix that the cluster adds if another queue already uses a task's id.
    for prefix in (prefix_of_derived, QUALIFIED_ID):
        after = prefix if len(found) < last.waits_for else ""
        while after:
            page, after = await tasks.find(prefix=prefix, after=after, limit=RESULTS_MAX)
            take(page)
    if len(found) < last.waits_for:
        missing = next(id_ for id_ in ids if id_ not in found)
        # A result is missing. Read its task directly, which raises an error if the user may not read it. Ignore
        # NotFound, because a group created with the low-level API does not derive its ids from the final task's id.
        with suppress(NotFound):
            with suppress(PermissionDenied):
                await tasks.get(missing)
            raise PermissionError(f"the group's result {missing} is in a queue that this worker may not read")
    return [found[id_] for id_ in (ids if chosen else sorted(found)) if id_ in found]


def _result(task: TaskInfo) -> GroupResult:
    if task.state == "done":
        return task.name, task.result
    if task.state == "cancelled":
        return TaskCancelled(task.id)
    return TaskFailed(task.error if task.state == "failed" else f"the task {task.id} is being retried")


async def _get(tasks: TaskCalls, id_: str) -> TaskInfo | None:
    with suppress(NotFound, PermissionDenied):
        return await tasks.get(id_)
    return None
