"""The calls that delete finished tasks.

    report = await client.tasks.delete_all(queue="mail", state="done", dry_run=True)
    await client.tasks.delete_all(queue="mail", state="done", among=report.ids)

This module selects the tasks. `Deletion` deletes each of them with its related tasks: a workflow *run* has child tasks,
and the *final task* of a group waits for the group's other tasks.

A task that the filters do not select is *skipped*. A selected task that must stay is *refused*: the result
lists it with the reason. A task that can go only after a related task is *postponed*, and tried again at the end.
"""

import math
from collections.abc import AsyncIterator, Collection
from datetime import datetime
from typing import Final, Unpack, final

from kvstore.client.durations import time_ms
from kvstore.client.errors import PreconditionFailed
from kvstore.client.logs import warn
from kvstore.client.task_states import FINISHED
from kvstore.client.tasks.deletion import Deletion, DeletionOptions
from kvstore.client.tasks.finding import FindingCalls, TaskFilters, check_selection, wire_state
from kvstore.client.tasks.records import Deleted, TaskInfo
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb import tasks_pb2 as pb

CONCURRENCY: Final = 64  # the most tasks that one deletion works on at a time
REASONS_MAX: Final = 5  # how many refused tasks or skipped queues a message names


class DeletionFilters(TaskFilters, total=False):
    """The arguments of `TaskCalls.delete_all` that select tasks."""

    finished_before: datetime | float


class DeletingCalls(FindingCalls):
    """The part of `TaskCalls` that deletes finished tasks."""

    async def dismiss(
        self, id_: str, *, if_state: str = "", exact: bool | None = None, timeout: float | None = None
    ) -> None:
        """Delete one dead-lettered or cancelled task, but not its descendants. Raises `PreconditionFailed` for others.

        While the task's group is unfinished, a dead letter is marked as "cancelled" instead of being deleted, so
        dismiss the final task first. A completed task is refused by default, since its id keeps it from running twice.

        if_state: delete the task only if it is in this state. With "done", a completed task is deleted, unless its
            group is unfinished.
        exact: as for `cancel`.
        """
        request = pb.TaskCancelRequest(id=id_, dismiss=True, is_exact=exact, if_state=wire_state("if_state", if_state))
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
        its group still needs it, and `NotFound` if it does not exist.

        dry_run: only report what would be deleted.
        partly: if the task stays for a descendant or for a task of its group, return the reasons instead of raising.
        exact: as for `cancel`.
        timeout: applies to each request.
        """
        options = DeletionOptions(dry_run=dry_run, timeout=timeout, concurrency=CONCURRENCY)
        deletion = Deletion(self, self.dismiss, options)
        await deletion.delete_id(id_, exact)
        await deletion.delete_postponed()
        result = deletion.result()
        returns_refusals = partly or dry_run
        if result.reasons and not returns_refusals:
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
        check_selection(filters, everything, "delete all finished tasks")
        selection = _Selection(filters)
        candidates = self.find_all(newest_first=True, timeout=timeout, **selection.search_filters())

        options = DeletionOptions(
            dry_run=dry_run,
            timeout=timeout,
            concurrency=CONCURRENCY,
            among=None if among is None else frozenset(among),
            finished_before_ms=selection.finished_before_ms,
            spares_dead_letters=selection.spares_dead_letters,
        )
        deletion = Deletion(self, self.dismiss, options)
        await deletion.delete_each(selection.narrow(candidates))
        await deletion.delete_postponed()
        selection.warn_of_skipped_queues()
        return deletion.result()


@final
class _Selection:
    """Applies the filters of `delete_all` in two steps: the cluster searches, and the client narrows the result."""

    def __init__(self, filters: DeletionFilters) -> None:
        state = wire_state("state", filters.get("state", ""))
        self.spares_dead_letters = state not in (pb.UNKNOWN, pb.FAILED)  # UNKNOWN: there is no filter by state
        # A task that finished later is skipped if the bound is `finished_before`, and refused if it is only `until`.
        self.finished_before_ms = _finished_before_ms(filters)
        self._skips_late_tasks = "finished_before" in filters
        self._filters = filters
        self._queue = filters.get("queue", "")  # empty for all queues
        self._skipped_queues: set[str] = set()

    def search_filters(self) -> TaskFilters:
        search = self._filters.copy()
        if self._queue.startswith(SUBSCRIPTION_QUEUE):
            search.setdefault("state", "failed")  # a subscription's dead letters
        # The index has only the time of submission, which `until` limits. A task is submitted before it finishes, so
        # the same bound narrows the search.
        finished_before = search.pop("finished_before", None)
        if finished_before is not None:
            search.setdefault("until", finished_before)
        return search

    async def narrow(self, candidates: AsyncIterator[TaskInfo]) -> AsyncIterator[TaskInfo]:
        """Apply `finished_before`, and skip the dead letters of subscriptions unless their queue was named."""
        async for task in candidates:
            has_finished = task.state in FINISHED and not task.is_astray
            has_finished_in_time = has_finished and task.time_ms < self.finished_before_ms
            if self._skips_late_tasks and not has_finished_in_time:
                continue
            if task.queue.startswith(SUBSCRIPTION_QUEUE) and not self._queue:
                self._skipped_queues.add(task.queue)
            else:
                yield task

    def warn_of_skipped_queues(self) -> None:
        if self._skipped_queues:
            names = ", ".join(sorted(self._skipped_queues)[:REASONS_MAX])
            warn(f"matching dead letters of subscriptions stay; to delete them, filter by their queue: {names}")


def _finished_before_ms(filters: DeletionFilters) -> float:
    if "finished_before" in filters:
        return time_ms("finished_before", filters["finished_before"])
    if "until" in filters:
        return time_ms("until", filters["until"])
    return math.inf
