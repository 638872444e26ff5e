"""The calls that delete finished tasks. A request deletes one task, so the client must find the related tasks.

A *run* is a task that executes a workflow, and may have child tasks. A *group* is a set of tasks with a *final task*,
which waits for the others. Each of the others has the final task's id in its field `then`.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final, Unpack, cast, final

from kvstore.client.durations import InvalidOption, time_ms
from kvstore.client.errors import NotFound, PermissionDenied, PreconditionFailed, UpgradeRequired
from kvstore.client.logs import warn
from kvstore.client.task_states import FINISHED, state_word
from kvstore.client.tasks.deletion_progress import DeletionProgress
from kvstore.client.tasks.django_errors import delete_django_errors
from kvstore.client.tasks.finding import FindingCalls, TaskFilters, wire_state
from kvstore.client.tasks.parts import PartFinder, Unreadable
from kvstore.client.tasks.records import Deleted, TaskInfo
from kvstore.common import levels
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import Reason
from kvstore.pb import tasks_pb2 as pb

CONCURRENCY: Final = 64  # the most tasks that one deletion works on at a time
REASONS_MAX: Final = 5  # how many refused tasks an error names


class DeletionFilters(TaskFilters, total=False):
    """The arguments of `TaskCalls.delete_all` that select tasks."""

    finished_before: datetime | float


class DeletingCalls(FindingCalls):
    """The part of `TaskCalls` that deletes finished tasks."""

    async def dismiss(
        self, id_: str, *, if_state: str = "", exact: bool | None = None, timeout: float | None = None
    ) -> None:
        """Delete one dead-lettered or cancelled task, but not its descendants. Raises `PreconditionFailed` for others.

        While the task's group is unfinished, a dead letter is marked as "cancelled" instead of being deleted.

        if_state: delete the task only if it is in this state. With "done", a completed task is deleted, unless its
            group is unfinished. Needs feature level 7.
        exact: as for `cancel`.
        """
        request = pb.TaskCancelRequest(id=id_, dismiss=True, is_exact=exact, if_state=wire_state("if_state", if_state))
        if if_state:
            await self._calls.require_level(levels.TASK_INDEX, "if_state", timeout)
        else:
            await self._calls.require_level(levels.TRANSACTIONS, "dismiss", timeout)
        await self._write(lambda e: e.tasks.Cancel, request, timeout)

    async def delete(
        self,
        id_: str,
        *,
        dry_run: bool = False,
        exact: bool = False,
        partly: bool = False,
        timeout: float | None = None,
    ) -> Deleted:
        """Delete a finished task with its arguments, result and journal. Its id can then be used again.

        A workflow run takes its descendants with it, and the final task of a group takes the group's other tasks. If
        one of those is refused, the task stays too. Raises `PreconditionFailed` then, or if the task is unfinished or
        its group still needs it, and `NotFound` if it does not exist. Needs feature level 7.

        dry_run: only report what would be deleted.
        partly: if the task stays for a descendant or for a task of its group, return the reasons instead of raising.
        exact: as for `cancel`.
        timeout: applies to each request.
        """
        deletion = await self._new_deletion(dry_run, among=None, timeout=timeout)
        await deletion.delete_id(id_, exact)
        await deletion.delete_postponed()
        result = deletion.result()
        if result.reasons and not (partly or dry_run):
            last_refusals = list(result.reasons.items())[-REASONS_MAX:]
            reasons = "; ".join(f"{task_id}: {reason}" for task_id, reason in last_refusals)
            raise PreconditionFailed(f"deleted {len(result.ids)} tasks, but not these: {reasons}")
        return result

    async def delete_all(
        self,
        *,
        everything: bool = False,
        among: Collection[str] | None = None,
        dry_run: bool = False,
        timeout: float | None = None,
        **filters: Unpack[DeletionFilters],
    ) -> Deleted:
        """Delete the tasks that match the filters of `find`, each as `delete` does. An empty filter is an error.

        A task is refused if it is unfinished, if its state changes meanwhile, if its group still needs it, or if the
        user may not change its queue. The deletion is not atomic: after an error, repeat the call.

        A task or descendant is also refused if it finished after `finished_before`, which defaults to `until` here, or
        if it is a dead letter and `state` names another state. Only `queue` selects a subscription's dead letters.
        `text` takes only whole matches. A task with `is_partial_match` is refused; delete it by its id.

        finished_before: select only tasks that finished before this time, which is given as `until` is.
        everything: allow a call without filters, which deletes all finished tasks.
        among: refuse the tasks with other ids. Pass the `ids` of a dry run to delete no more than it reported.
        dry_run, timeout: as for `delete`.
        """
        _check_filters(filters, everything)
        state = wire_state("state", filters.get("state", ""))
        finished_before_ms = _finished_before_ms(filters)
        finished_before = filters.pop("finished_before", None)

        selection = cast(TaskFilters, filters)
        queue = selection.get("queue", "")
        if queue.startswith(SUBSCRIPTION_QUEUE):
            selection.setdefault("state", "failed")  # a subscription's dead letters
        # The index has only the time of submission. A task is submitted before it finishes, so the same bound narrows
        # the search.
        if finished_before is not None:
            selection.setdefault("until", finished_before)

        tasks: AsyncIterator[TaskInfo] = self.find_all(newest_first=True, timeout=timeout, **selection)
        if finished_before is not None:
            tasks = _only_finished(tasks, finished_before_ms)
        spared_queues: set[str] = set()
        if not queue:
            tasks = _without_subscriptions(tasks, spared_queues)

        deletion = await self._new_deletion(dry_run, among, timeout)
        deletion.finished_before_ms = finished_before_ms
        deletion.spares_dead_letters = state not in (pb.UNKNOWN, pb.FAILED)  # UNKNOWN: there is no filter by state
        await deletion.delete_each(tasks)
        await deletion.delete_postponed()

        if spared_queues:
            names = ", ".join(sorted(spared_queues)[:REASONS_MAX])
            warn(f"matching dead letters of subscriptions stay; to delete them, filter by their queue: {names}")
        return deletion.result()

    async def _new_deletion(self, dry_run: bool, among: Collection[str] | None, timeout: float | None) -> "_Deletion":
        if not dry_run:
            await self._calls.require_level(levels.TASK_INDEX, "the deletion of tasks", timeout)
        return _Deletion(self, dry_run, None if among is None else frozenset(among), timeout)


def _check_filters(filters: DeletionFilters, everything: bool) -> None:
    for option, value in filters.items():
        if value in ("", None):  # probably an unset variable, which must not widen the selection
            raise InvalidOption(f"the filter {option} is empty; give it a value or leave it out")

    has_state = wire_state("state", filters.get("state", "")) != pb.UNKNOWN
    has_other_filter = any(value for option, value in filters.items() if option != "state")
    if not (everything or has_state or has_other_filter):
        raise InvalidOption("give a filter, or everything=True to delete all finished tasks")


def _finished_before_ms(filters: DeletionFilters) -> float:
    if "finished_before" in filters:
        return time_ms("finished_before", filters["finished_before"])
    if "until" in filters:
        return time_ms("until", filters["until"])
    return math.inf


async def _only_finished(tasks: AsyncIterator[TaskInfo], before_ms: float) -> AsyncIterator[TaskInfo]:
    async for task in tasks:
        if task.state in FINISHED and task.time_ms < before_ms:
            yield task


async def _without_subscriptions(tasks: AsyncIterator[TaskInfo], spared_queues: set[str]) -> AsyncIterator[TaskInfo]:
    """Leave out the dead letters of subscriptions, and add their queues to `spared_queues`."""
    async for task in tasks:
        if task.queue.startswith(SUBSCRIPTION_QUEUE):
            spared_queues.add(task.queue)
        else:
            yield task


@final
class _Deletion:
    """One call of `delete` or `delete_all`.

    The *parts* of a task are a run's children and the other tasks of a final task's group. Parts are deleted first. If
    a part cannot be deleted, its task is kept too, so that a repeated call still finds the part.
    """

    def __init__(
        self, tasks: DeletingCalls, dry_run: bool, among: frozenset[str] | None, timeout: float | None
    ) -> None:
        self.finished_before_ms = math.inf
        self.spares_dead_letters = False

        self._tasks = tasks
        self._dry_run = dry_run
        self._confirmed_ids = among
        self._timeout = timeout
        self._progress = DeletionProgress()
        self._finder = PartFinder(tasks, self._progress.deleted, timeout)

    def result(self) -> Deleted:
        return self._progress.result()

    async def delete_id(self, id_: str, exact: bool) -> None:
        try:
            task = await self._tasks.get(id_, exact=exact, timeout=self._timeout)
            exact = True  # from here on, the id is the one that the cluster stores
        except NotFound as error:
            if error.reason_code != Reason.RESULT_PRUNED:
                raise
            # Pruning has left only the fact that the task completed. Treat the task as a workflow run, so that any
            # children are still found.
            status = pb.TaskStatus(task=pb.Task(id=id_, is_workflow=True), state=pb.DONE, is_pruned=True)
            task = TaskInfo.of(status)

        reason = self._reason_to_keep(task) or await self._postpone_if_group_needs(task)
        if reason:
            raise PreconditionFailed(f"cannot delete the task: {reason}")
        self._progress.visited.add(task.id)
        await self._delete_with_parts(task, CONCURRENCY, exact)

    async def delete_each(self, tasks: AsyncIterator[TaskInfo], concurrency: int = CONCURRENCY) -> None:
        batch: list[TaskInfo] = []
        async for task in tasks:
            batch.append(task)
            if len(batch) == concurrency:
                await self._delete_batch(batch)
                batch = []
        await self._delete_batch(batch)

    async def delete_postponed(self) -> None:
        """Delete the tasks that had to wait for others, until no further task can be deleted."""
        while ready := self._progress.pop_unblocked():
            for start in range(0, len(ready), CONCURRENCY):
                await self._delete_batch(ready[start : start + CONCURRENCY])

    async def _delete_with_parts(self, task: TaskInfo, concurrency: int, exact: bool = True) -> None:
        """Delete the task's parts, and then the task. If a part is left, make the task wait for it instead."""
        part_ids: list[str] = []  # filled by `_readable_parts`
        if task.is_workflow or task.group_size:
            await self.delete_each(self._readable_parts(task, part_ids, exact), concurrency)
        if blocking_id := self._progress.blocking_part(task, part_ids):
            relation = "group member" if task.group_size else "child"
            self._progress.refuse(task.id, f"its {relation} {blocking_id} stays")
            self._progress.retry_after_parts(task, part_ids)
            return

        if not self._dry_run:
            await self._tasks.dismiss(task.id, if_state=task.state, exact=exact, timeout=self._timeout)
            await delete_django_errors(self._tasks._calls, task, self._timeout)
        self._progress.mark_deleted(task)

    async def _readable_parts(self, task: TaskInfo, ids: list[str], exact: bool) -> AsyncIterator[TaskInfo]:
        """Yield the parts that the user may read, and refuse the others. The ids of both are appended to `ids`."""
        is_permission_checked = self._dry_run
        async for part in self._finder.parts(task):
            ids.append(part.id)
            if isinstance(part, Unreadable):
                self._progress.refuse(part.id, "the user may not read its queue")
                continue
            if not is_permission_checked:
                # Probe whether the user may delete the task, so that `PermissionDenied` is raised before any part is
                # gone. The probe deletes nothing, because a finished task is never "blocked".
                with suppress(PreconditionFailed):
                    await self._tasks.dismiss(task.id, if_state="blocked", exact=exact, timeout=self._timeout)
                is_permission_checked = True
            yield part

    async def _delete_batch(self, tasks: Sequence[TaskInfo]) -> None:
        # Let all deletions finish before raising an error, so that nothing is deleted after the call has failed.
        for error in await asyncio.gather(*map(self._delete_or_refuse, tasks), return_exceptions=True):
            if error is not None:
                raise error

    async def _delete_or_refuse(self, task: TaskInfo) -> None:
        """Delete a task that a filter or a search for parts has found. A refusal is recorded, not raised."""
        if task.id in self._progress.visited:
            return
        # A partial match is not marked as visited, because it may still be deleted as a part of another task.
        if task.is_partial_match:
            self._progress.refuse(
                task.id, "the text may be a part of a longer word, number or address; delete the task by id"
            )
            return

        self._progress.visited.add(task.id)
        try:
            reason = self._reason_to_keep(task) or await self._postpone_if_group_needs(task)
            if reason:
                self._progress.refuse(task.id, reason)
            else:
                await self._delete_with_parts(task, concurrency=1)  # this task is already one of a batch
        except NotFound:
            self._progress.mark_deleted_by_others(task)
        except UpgradeRequired:  # a subclass of `PreconditionFailed` that concerns all tasks
            raise
        except (PreconditionFailed, PermissionDenied) as error:
            self._progress.refuse(task.id, error.message)

    def _reason_to_keep(self, task: TaskInfo) -> str | None:
        """Return why the task's state or the call's options forbid the deletion, if they do."""
        if task.state not in FINISHED:
            return f"it is {state_word(task.state, task.is_suspended)}"
        if task.time_ms >= self.finished_before_ms:
            return "it finished after the given time; a later finished-before time includes it"
        if self.spares_dead_letters and task.state == "failed":
            return "it is dead-lettered, and the filter names another state"
        if self._confirmed_ids is not None and task.id not in self._confirmed_ids:
            return "it is not among the confirmed tasks"
        return None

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
