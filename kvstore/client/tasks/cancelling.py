"""The calls that cancel tasks: one by its id, or all that match filters."""

import asyncio
from collections.abc import AsyncIterator, Collection
from typing import Final, Unpack

from kvstore.client.durations import InvalidOption
from kvstore.client.errors import NotFound, PermissionDenied
from kvstore.client.task_states import FINISHED, api_state
from kvstore.client.tasks.finding import FindingCalls, TaskFilters, batches, check_selection
from kvstore.client.tasks.records import CancelledTasks, TaskInfo, state_name
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb import tasks_pb2 as pb

CONCURRENCY: Final = 64  # the most requests that `cancel_all` has in flight


class CancellingCalls(FindingCalls):
    """The part of `TaskCalls` that cancels unfinished tasks."""

    async def cancel(
        self, id_: str, *, force: bool = False, exact: bool | None = None, timeout: float | None = None
    ) -> str:
        """Cancel a task and return its state, which stays "running" until its worker has stopped it.

        force: stop a workflow run without letting it compensate or cancel its children. A task with `key` or
            `debounce` is cancelled at once and frees its key, even if its function is still running.
        exact: as for `get`.
        """
        request = pb.TaskCancelRequest(id=id_, force=force, is_exact=exact)
        response = await self._write(lambda e: e.tasks.Cancel, request, timeout)
        return state_name(response.state)

    async def cancel_all(
        self,
        *,
        everything: bool = False,
        among: Collection[str] | None = None,
        dry_run: bool = False,
        force: bool = False,
        timeout: float | None = None,
        **filters: Unpack[TaskFilters],
    ) -> CancelledTasks:
        """Cancel the unfinished tasks that match the filters of `find`, each as `cancel` does, and the newest first.

        The filters apply when a task is listed, so a waiting task that starts just afterwards is still cancelled. An
        empty filter is an error, and no filter selects the messages of a subscription.

        A task is refused if it finishes meanwhile, if it has `is_partial_match`, or if the user may not change its
        queue. The call is not atomic: after an error, repeat it.

        A run may need its children to compensate. So the child of an unfinished run is left to that run if this call
        cancels the run, and is otherwise refused unless `parent` names the run. With `force`, it follows its run.

        everything: allow a call without filters, which cancels all unfinished tasks.
        among: refuse the tasks with other ids. Pass the `ids` of a dry run to select no more than it reported.
        dry_run: only report what would be cancelled.
        force: as for `cancel`.
        timeout: applies to each request.
        """
        _check_filters(filters, everything)
        confirmed_ids = None if among is None else frozenset(among)

        ids: list[str] = []
        reasons: dict[str, str] = {}
        children: list[TaskInfo] = []  # of unfinished runs, the newest first

        async def cancel_or_refuse(task: TaskInfo) -> str | None:
            if task.is_partial_match:
                return "the text may be a part of a longer word, number or address; cancel the task by id"
            if confirmed_ids is not None and task.id not in confirmed_ids:
                return "it is not among the confirmed tasks"
            if dry_run:
                return None
            try:
                state = await self.cancel(task.id, force=force, exact=True, timeout=timeout)
            except (NotFound, PermissionDenied) as error:
                return error.message
            return "it has finished meanwhile" if state in ("done", "failed") else None

        async def selected() -> AsyncIterator[TaskInfo]:
            # In this order, the list never reaches the tasks that are submitted during the call.
            async for task in self.find_all(newest_first=True, timeout=timeout, **filters):
                if task.state in FINISHED and not task.is_astray:
                    continue
                if not filters.get("parent") and await self._has_unfinished_parent(task, timeout):
                    children.append(task)
                else:
                    yield task

        async def cancel_batch(batch: list[TaskInfo]) -> None:
            # Let all requests finish before raising an error, so that none is sent after the call has failed.
            refusals = await asyncio.gather(*map(cancel_or_refuse, batch), return_exceptions=True)
            for task, refusal in zip(batch, refusals, strict=True):
                if isinstance(refusal, BaseException):
                    raise refusal
                if refusal is None:
                    ids.append(task.id)
                else:
                    reasons[task.id] = refusal

        async for batch in batches(selected(), CONCURRENCY):
            await cancel_batch(batch)

        families = set(ids)  # the cancelled tasks and their descendants
        for child in reversed(children):
            if child.parent not in families:
                reasons[child.id] = f"its run {child.parent} has not finished; cancel that run, or filter by parent"
                continue
            if force:
                await cancel_batch([child])
            if child.id not in reasons:
                families.add(child.id)
        return CancelledTasks(tuple(ids), reasons)

    async def _has_unfinished_parent(self, task: TaskInfo, timeout: float | None) -> bool:
        if not task.parent:
            return False
        try:
            parent = await self.get(task.parent, exact=True, timeout=timeout)
        except NotFound:
            return False
        except PermissionDenied:
            return True  # for all that this user can tell
        return parent.state not in FINISHED or parent.is_astray


def _check_filters(filters: TaskFilters, everything: bool) -> None:
    check_selection(filters, everything, "cancel all unfinished tasks")
    if api_state(filters.get("state", "")) in FINISHED and not filters.get("only_astray"):
        raise InvalidOption("finished tasks cannot be cancelled; delete them instead")
    if filters.get("queue", "").startswith(SUBSCRIPTION_QUEUE):
        raise InvalidOption("filters do not select the messages of a subscription; seek past them instead")
