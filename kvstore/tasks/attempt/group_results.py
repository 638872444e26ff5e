"""Reads the results of a group for its final task.

A member of a group has either an id that the user has chosen, or a *derived* one such as `FINAL_TASK_ID/000007`.
If another queue already uses an id, the cluster stores the task as `kvstore/id/QUEUE_HASH/ID`. `asked_id` removes that
prefix again.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeAlias

from kvstore.client.errors import NotFound, PermissionDenied
from kvstore.client.tasks import TaskCalls, TaskInfo
from kvstore.client.tasks.group_ids import chosen_ids, member_ids
from kvstore.common.queues.task_rules import asked_id
from kvstore.common.reserved import QUALIFIED_ID
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.connections import AppInterface
from kvstore.tasks.errors import TaskCancelled, TaskFailed

RESULTS_MAX: Final = 1000  # maximum number of tasks to list in one request
READS_MAX: Final = 50  # maximum number of concurrent reads for tasks with user-chosen ids


class EncodedResult(NamedTuple):
    task_name: str
    data: bytes


GroupResult: TypeAlias = EncodedResult | TaskFailed | TaskCancelled


class _Collector:
    """Picks the members of one group out of the tasks that are read, and keeps their results."""

    def __init__(self, final_task: Task) -> None:
        chosen_by_position = chosen_ids(final_task)
        self.chosen_ids = list(chosen_by_position.values())
        self.derived_prefix = f"{asked_id(final_task.id)}/"
        self._final_task = final_task
        self._chosen_id_set = set(self.chosen_ids)
        self._expected_ids = member_ids(final_task, chosen_by_position)  # in submission order
        self._results: dict[str, GroupResult] = {}  # by id

    @property
    def is_complete(self) -> bool:
        return len(self._results) >= self._final_task.waits_for

    async def collect(self, candidates: AsyncIterator[TaskInfo]) -> None:
        async for task in candidates:
            id_ = asked_id(task.id)
            has_member_id = id_ in self._chosen_id_set or id_.startswith(self.derived_prefix)
            if has_member_id and task.then == self._final_task.id:  # `then` names the task's final task
                self._results[id_] = _result(task)

    def first_missing_id(self) -> str:
        return next(id_ for id_ in self._expected_ids if id_ not in self._results)

    def ordered_results(self) -> list[GroupResult]:
        if self.chosen_ids:
            return [self._results[id_] for id_ in self._expected_ids if id_ in self._results]
        # Derived ids sort in submission order. Sorting also covers other suffixes, which the low-level API allows.
        return [self._results[id_] for id_ in sorted(self._results)]


async def group_results(tasks: TaskCalls, final_task: Task) -> list[GroupResult]:
    """Return the results of the tasks for which `final_task` has waited, in submission order."""
    collector = _Collector(final_task)
    await collector.collect(_read_by_id(tasks, collector.chosen_ids))
    for prefix in (collector.derived_prefix, QUALIFIED_ID):  # the latter is `kvstore/id/`
        if not collector.is_complete:
            await collector.collect(_read_by_prefix(tasks, prefix))

    if not collector.is_complete:
        # Either permissions hide a member, or the group was made with the low-level API and has unrelated ids.
        missing_id = collector.first_missing_id()
        if await _exists(tasks, missing_id):
            raise PermissionError(f"the group's result {missing_id} is in a queue that this worker may not read")
    return collector.ordered_results()


def decode_results(app: AppInterface, results: Sequence[GroupResult]) -> list[Any]:
    """Decode the results for `current().results`. An error stays in the place of its task's result."""
    return [
        app.decode_result(result.task_name, result.data) if isinstance(result, EncodedResult) else result
        for result in results
    ]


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


async def _exists(tasks: TaskCalls, id_: str) -> bool:
    try:
        await tasks.get(id_)
    except PermissionDenied:
        return True
    except NotFound:
        return False
    return True


def _result(task: TaskInfo) -> GroupResult:
    if task.state == "done":
        return EncodedResult(task.name, task.result)
    if task.state == "cancelled":
        return TaskCancelled(task.id)
    if task.state == "failed":
        return TaskFailed(task.error)
    return TaskFailed(f"the task {task.id} is being retried")


async def _get(tasks: TaskCalls, id_: str) -> TaskInfo | None:
    with suppress(NotFound, PermissionDenied):
        return await tasks.get(id_)
    return None
