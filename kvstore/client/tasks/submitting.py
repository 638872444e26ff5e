"""The calls that submit tasks, alone or as a group."""

from collections.abc import Sequence

from kvstore.client import tracing
from kvstore.client.commits import txn_field, txn_result
from kvstore.client.durations import InvalidOption
from kvstore.client.task_ids import new_id
from kvstore.client.tasks.base import TaskCallsBase
from kvstore.client.tasks.groups import PART_TASKS, submit_in_parts
from kvstore.client.tasks.records import Submitted
from kvstore.common.transactions import AnyTxn
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import Task


class SubmittingCalls(TaskCallsBase):
    """The part of `TaskCalls` that creates tasks."""

    async def submit(
        self,
        tasks: Sequence[Task],
        txn: AnyTxn | None = None,
        *,
        is_under_way: bool = False,
        timeout: float | None = None,
    ) -> Submitted:
        """Submit up to 1,000 tasks, atomically with `txn` if one is given. Tasks without an id are given one.

        A task whose id already exists is skipped. If all ids exist, the request counts as a retry and `txn` does not
        run. Nor does `txn` run if a task's unique key is taken, unless that task debounces.

        is_under_way: a running task sends these tasks, so quotas and a nearly full store treat them as its follow-ups.
        """

        for task in tasks:
            if not task.id:
                task.id = new_id()

        request = pb.TaskSubmitRequest(tasks=tasks, is_under_way=is_under_way, **txn_field(txn))
        with tracing.sending(request, self._calls):
            response = await self._write(lambda e: e.tasks.Submit, request, timeout)

        ids = tuple(response.ids[:])  # slicing a protobuf list is faster than iterating over it
        txn_outcome = None
        if txn is not None:
            txn_outcome = txn_result(response, txn)

        duplicates = tuple(tasks[position].id for position in response.duplicates) if response.duplicates else ()
        return Submitted(ids, response.repeated, txn_outcome, duplicates)

    async def submit_group(
        self, tasks: Sequence[Task], last: Task, *, part_tasks: int = PART_TASKS, timeout: float | None = None
    ) -> str:
        """Submit a group atomically: `tasks`, and the final task `last`, which waits for them. Returns its id.

        part_tasks: the maximum number of tasks in one request. `timeout` applies to each request.
        """
        final_id, _ = await self._submit_group(tasks, last, part_tasks, timeout)
        return final_id

    async def _submit_group(
        self, tasks: Sequence[Task], last: Task, part_tasks: int, timeout: float | None
    ) -> tuple[str, bool]:
        """Return the final task's id, and whether the group existed already."""
        group = [last, *tasks]
        _link_group(tasks, final_task=last)

        async def send(request: pb.TaskSubmitRequest) -> pb.TaskSubmitResponse:
            with tracing.sending(request, self._calls):
                return await self._write(lambda e: e.tasks.Submit, request, timeout)

        return await submit_in_parts(send, group, part_tasks)


def _link_group(members: Sequence[Task], final_task: Task) -> None:
    """Give each task an id, and make the final task wait for the members. Raises `InvalidOption`."""
    group = [final_task, *members]
    if any(task.unique_key for task in group):
        raise InvalidOption("a task of a group cannot have a unique key: if it were skipped, the group would hang")

    for task in group:
        if not task.id:
            task.id = new_id()
    for task in members:
        task.then = final_task.id
    final_task.waits_for = len(members)
    if not members:
        final_task.allow_failures = False  # the final task of an empty group is an ordinary task

    distinct_ids = {task.id for task in group}
    if len(distinct_ids) < len(group):
        raise InvalidOption("two tasks of the group have the same id")
