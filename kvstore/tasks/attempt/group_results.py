"""Reads the results of a group for its final task.

A member of a group has either an id that the user has chosen, or one that begins with the final task's id and a slash.
If another queue already uses an id, the cluster stores the task as `kvstore/id/QUEUE_HASH/ID`. `asked_id` removes that
prefix again.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Any, Final, TypeAlias

from kvstore.client.errors import NotFound, PermissionDenied
from kvstore.client.tasks import TaskCalls, TaskInfo
from kvstore.client.tasks.group_ids import chosen_ids, member_ids
from kvstore.common.reserved import QUALIFIED_ID
from kvstore.common.task_rules import asked_id
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.connections import Connected
from kvstore.tasks.errors import TaskCancelled, TaskFailed

GroupResult: TypeAlias = tuple[str, bytes] | TaskFailed | TaskCancelled  # (task name, encoded result), or an error

RESULTS_MAX: Final = 1000  # maximum number of tasks to list in one request
READS_MAX: Final = 50  # maximum number of concurrent reads for tasks with user-chosen ids


async def group_results(tasks: TaskCalls, last: Task) -> list[GroupResult]:
    """Return the results of the group whose final task is `last`, in submission order."""
    chosen = chosen_ids(last)
    ids = member_ids(last, chosen)
    prefix_of_derived = f"{asked_id(last.id)}/"
    user_ids = set(chosen.values())
    results: dict[str, GroupResult] = {}

    def add_if_member(task: TaskInfo) -> None:
        id_ = asked_id(task.id)
        has_member_id = id_ in user_ids or id_.startswith(prefix_of_derived)
        if has_member_id and task.then == last.id:  # `then` names the task's final task
            results[id_] = _result(task)

    async for task in _read_by_id(tasks, list(chosen.values())):
        add_if_member(task)
    # Also list tasks under QUALIFIED_ID, the prefix that the cluster adds if another queue already uses a task's id.
    for prefix in (prefix_of_derived, QUALIFIED_ID):
        if len(results) < last.waits_for:
            async for task in _read_by_prefix(tasks, prefix):
                add_if_member(task)

    if len(results) < last.waits_for:
        missing = next(id_ for id_ in ids if id_ not in results)
        await _raise_if_hidden(tasks, missing)

    order = ids if chosen else sorted(results)  # derived ids sort in the order of submission
    return [results[id_] for id_ in order if id_ in results]


def decode_results(app: Connected, results: Sequence[GroupResult]) -> list[Any]:
    """Decode the results for `current().results`. An error stays in the place of its task's result."""
    return [app.decode_result(*result) if isinstance(result, tuple) else result for result in results]


async def _read_by_id(tasks: TaskCalls, ids: Sequence[str]) -> AsyncIterator[TaskInfo]:
    for start in range(0, len(ids), READS_MAX):
        reads = [_get(tasks, id_) for id_ in ids[start : start + READS_MAX]]
        for task in await asyncio.gather(*reads):
            if task is not None:
                yield task


async def _read_by_prefix(tasks: TaskCalls, prefix: str) -> AsyncIterator[TaskInfo]:
    after = prefix
    while after:  # `find` returns an empty cursor with the last page
        page, after = await tasks.find(prefix=prefix, after=after, limit=RESULTS_MAX)
        for task in page:
            yield task


async def _raise_if_hidden(tasks: TaskCalls, id_: str) -> None:
    """Raise PermissionError if a task exists although it was not listed."""
    try:
        with suppress(PermissionDenied):
            await tasks.get(id_)  # only to see whether it raises NotFound
    except NotFound:
        return  # a group that was created with the low-level API does not derive its ids from the final task's id
    raise PermissionError(f"the group's result {id_} is in a queue that this worker may not read")


def _result(task: TaskInfo) -> GroupResult:
    if task.state == "done":
        return task.name, task.result
    if task.state == "cancelled":
        return TaskCancelled(task.id)
    if task.state == "failed":
        return TaskFailed(task.error)
    return TaskFailed(f"the task {task.id} is being retried")


async def _get(tasks: TaskCalls, id_: str) -> TaskInfo | None:
    with suppress(NotFound, PermissionDenied):
        return await tasks.get(id_)
    return None
