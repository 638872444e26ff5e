"""Deletes finished tasks together with their parts. A request deletes one task, so the client must find the others.

The *parts* of a workflow run are its child tasks. The parts of a group's *final task* are the group's other tasks, each
of which has the final task's id in its field `then`. Parts are deleted first. If a part cannot be deleted, its task is
kept too, so that a repeated call still finds the part.

Parts may have parts of their own, so the steps recurse:

    _delete_batch -> _delete_or_refuse -> _delete_with_parts -> _delete_parts -> _delete_batch

An id is *exact* if it comes from the cluster. Only an id from the program may have to be looked for in other queues.

The children of an expired child are found through the run's journal. If that link is gone too, or another run has taken
the child's id, only the text filter finds them. A part in a queue that the user may not read also keeps its task.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import final

from kvstore.client.errors import NotFound, PermissionDenied, PreconditionFailed
from kvstore.client.task_states import FINISHED, state_word
from kvstore.client.tasks.deletion_progress import DeletionProgress
from kvstore.client.tasks.django_errors import delete_django_errors
from kvstore.client.tasks.finding import FindingCalls, batches
from kvstore.client.tasks.parts import PartFinder, Unreadable
from kvstore.client.tasks.records import Deleted, TaskInfo
from kvstore.errors import Reason
from kvstore.pb import tasks_pb2 as pb


@dataclass(frozen=True, slots=True, kw_only=True)
class DeletionOptions:
    dry_run: bool
    timeout: float | None  # for each request
    concurrency: int  # the most tasks to work on at a time
    among: frozenset[str] | None = None  # if given, tasks with other ids are kept
    finished_before_ms: float = math.inf  # tasks that finished later are kept
    spares_dead_letters: bool = False

    def reason_to_keep(self, task: TaskInfo) -> str | None:
        """Return why the task's state or these options forbid the deletion, if they do."""
        if task.state not in FINISHED:
            return f"it is {state_word(task.state, task.is_suspended)}"
        if task.time_ms >= self.finished_before_ms:
            return "it finished after the given time; a later finished-before time includes it"
        if self.spares_dead_letters and task.state == "failed":
            return "it is dead-lettered, and the filter names another state"
        if self.among is not None and task.id not in self.among:
            return "it is not among the confirmed tasks"
        return None


def _pruned_task(id_: str) -> TaskInfo:
    """Describe a task of which only its completion is known. It counts as a run, so that any children are found."""
    status = pb.TaskStatus(task=pb.Task(id=id_, is_workflow=True), state=pb.DONE, is_pruned=True)
    return TaskInfo.of(status)


@final
class Deletion:
    """One call of `delete` or `delete_all`. `dismiss` is `TaskCalls.dismiss`, which deletes a single task."""

    def __init__(self, tasks: FindingCalls, dismiss: Callable[..., Awaitable[None]], options: DeletionOptions) -> None:
        self._tasks = tasks
        self._dismiss = dismiss
        self._options = options
        self._timeout = options.timeout
        self._progress = DeletionProgress()
        self._finder = PartFinder(tasks, self._progress.deleted, options.timeout)

    def result(self) -> Deleted:
        return self._progress.result()

    async def delete_id(self, id_: str, exact: bool) -> None:
        """Delete the task that the program has named. Raises `PreconditionFailed` if that task itself must stay."""
        try:
            task = await self._tasks.get(id_, exact=exact, timeout=self._timeout)
            is_task_id_exact = True
        except NotFound as error:
            if error.reason_code != Reason.RESULT_PRUNED:
                raise
            task = _pruned_task(id_)
            is_task_id_exact = exact

        reason = self._options.reason_to_keep(task)
        if reason is None:
            reason = await self._postpone_if_group_needs(task)
        if reason:
            raise PreconditionFailed(f"cannot delete the task: {reason}")
        self._progress.visited.add(task.id)
        await self._delete_with_parts(task, self._options.concurrency, is_task_id_exact)

    async def delete_each(self, tasks: AsyncIterator[TaskInfo]) -> None:
        async for batch in batches(tasks, self._options.concurrency):
            await self._delete_batch(batch)

    async def delete_postponed(self) -> None:
        """Delete the tasks that had to wait for others, until no further task can be deleted."""
        batch_size = self._options.concurrency
        while ready := self._progress.pop_unblocked():
            for start in range(0, len(ready), batch_size):
                await self._delete_batch(ready[start : start + batch_size])

    async def _delete_batch(self, tasks: Sequence[TaskInfo]) -> None:
        # Let all deletions finish before raising an error, so that nothing is deleted after the call has failed.
        errors = await asyncio.gather(*map(self._delete_or_refuse, tasks), return_exceptions=True)
        for error in errors:
            if error is not None:
                raise error

    async def _delete_or_refuse(self, task: TaskInfo) -> None:
        """Delete a task that a filter or a search for parts has found. A refusal is recorded, not raised."""
        if task.id in self._progress.visited:
            return
        if task.is_partial_match:
            # The filter `text` may have matched only a piece of a longer word. The task is not marked as visited,
            # because it may still be deleted together with another task.
            self._progress.refuse(
                task.id, "the text may be a part of a longer word, number or address; delete the task by id"
            )
            return

        self._progress.visited.add(task.id)
        try:
            reason = self._options.reason_to_keep(task)
            if reason is None:
                reason = await self._postpone_if_group_needs(task)
            if reason:
                self._progress.refuse(task.id, reason)
            else:
                await self._delete_with_parts(task, concurrency=1)  # this task is already one of a batch
        except NotFound:
            self._progress.mark_deleted_by_others(task)
        except (PreconditionFailed, PermissionDenied) as error:
            self._progress.refuse(task.id, error.message)

    async def _delete_with_parts(self, task: TaskInfo, concurrency: int, exact: bool = True) -> None:
        """Delete the task's parts, and then the task. If a part is left, make the task wait for it instead."""
        may_have_parts = task.is_workflow or task.group_size
        part_ids = await self._delete_parts(task, concurrency, exact) if may_have_parts else []
        if blocking_id := self._progress.blocking_part(task, part_ids):
            relation = "group member" if task.group_size else "child"
            self._progress.refuse(task.id, f"its {relation} {blocking_id} stays")
            self._progress.retry_after_parts(task, part_ids)
            return

        if not self._options.dry_run:
            await self._dismiss(task.id, if_state=task.state, exact=exact, timeout=self._timeout)
            await delete_django_errors(self._tasks._calls, task, self._timeout)
        self._progress.mark_deleted(task)

    async def _delete_parts(self, task: TaskInfo, concurrency: int, exact: bool) -> list[str]:
        """Try to delete the task's parts, and return the ids of all of them."""
        part_ids: list[str] = []
        batch: list[TaskInfo] = []
        is_permission_checked = False
        async for part in self._finder.parts(task):
            part_ids.append(part.id)
            if isinstance(part, Unreadable):
                self._progress.refuse(part.id, "the user may not read its queue")
                continue
            if not is_permission_checked:  # the check costs a request, so it waits until there is a part to delete
                await self._check_may_delete(task, exact)
                is_permission_checked = True

            batch.append(part)
            if len(batch) == concurrency:
                await self._delete_batch(batch)
                batch = []
        await self._delete_batch(batch)
        return part_ids

    async def _check_may_delete(self, task: TaskInfo, exact: bool) -> None:
        """Raise `PermissionDenied` if the user may not delete the task, before any of its parts is gone."""
        if self._options.dry_run:
            return
        # This request deletes nothing, because a finished task is never "blocked".
        with suppress(PreconditionFailed):
            await self._dismiss(task.id, if_state="blocked", exact=exact, timeout=self._timeout)

    async def _postpone_if_group_needs(self, task: TaskInfo) -> str | None:
        """If the final task of its group still needs the task, postpone the deletion and return the reason.

        The client must check this itself. Asked to delete a dead letter of an unfinished group, the cluster would only
        mark it as cancelled, and would still report success.
        """
        final_id = task.then
        if not final_id or final_id in self._progress.deleted:
            return None
        with suppress(NotFound):
            final_task = await self._tasks.get(final_id, timeout=self._timeout)
            if final_task.state != "done":
                self._progress.retry_after_final_task(task)
                return f"the final task of its group, {final_id}, still needs it"
        return None
