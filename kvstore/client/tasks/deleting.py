"""The calls that delete finished tasks. A member deletes only single tasks; the client finds the others."""

import asyncio
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import suppress
from typing import Final, Unpack, final

from kvstore.client.durations import InvalidOption
from kvstore.client.errors import NotFound, PermissionDenied, PreconditionFailed, UpgradeRequired
from kvstore.client.task_states import FINISHED, state_word
from kvstore.client.tasks.finding import FindingCalls, TaskFilters, wire_state
from kvstore.client.tasks.records import Deleted, TaskInfo
from kvstore.common import levels
from kvstore.pb import tasks_pb2 as pb

CONCURRENCY: Final = 64  # the most tasks that one deletion works on at a time
PRUNED: Final = "kvstore: the task has completed"  # how the error begins for a task that exists but cannot be read


class DeletingCalls(FindingCalls):
    """The part of `TaskCalls` that deletes finished tasks."""

    async def dismiss(self, id_: str, *, if_state: str = "", exact: bool = False, timeout: float | None = None) -> None:
        """Delete one finished task, but not its descendants. Raises `PreconditionFailed` if it is unfinished.

        A completed task needs feature level 7. While the task's group is unfinished, a completed task is refused, and a
        dead letter is marked as "cancelled" instead of being deleted.

        if_state: raise `PreconditionFailed` unless the task is in this state. Needs feature level 7.
        exact: as for `cancel`.
        """
        request = pb.TaskCancelRequest(id=id_, dismiss=True, is_exact=exact, if_state=wire_state("if_state", if_state))
        level, feature = (levels.TASK_INDEX, "if_state") if request.if_state else (levels.TRANSACTIONS, "dismiss")
        await self._calls.require_level(level, feature, timeout)
        try:
            await self._write(lambda e: e.tasks.Cancel, request, timeout)
        except PreconditionFailed:
            if if_state or not self._calls.is_at_level(levels.TASK_INDEX):
                raise
            await self.dismiss(id_, if_state="done", timeout=timeout)  # the cluster wants that state named

    async def delete(
        self, id_: str, *, dry_run: bool = False, exact: bool = False, timeout: float | None = None
    ) -> Deleted:
        """Delete a finished task with its arguments, result and journal, and a workflow run's finished descendants.

        Their ids can then be used again. Raises `PreconditionFailed` if the task is unfinished or its group still needs
        it, and `NotFound` if it does not exist. Needs feature level 7.

        dry_run: only report what would be deleted.
        exact: as for `cancel`.
        timeout: applies to each request.
        """
        deletion = await self._begin(dry_run, None, timeout)
        await deletion.delete_id(id_, exact)
        return deletion.result()

    async def delete_all(
        self,
        *,
        everything: bool = False,
        among: Collection[str] | None = None,
        dry_run: bool = False,
        timeout: float | None = None,
        **filters: Unpack[TaskFilters],
    ) -> Deleted:
        """Delete the tasks that match the filters of `find`, each as `delete` does. An empty filter is an error.

        A task is refused if it is unfinished, if its state changes meanwhile, if its group still needs it, or if the
        user may not change its queue. The deletion is not atomic: after an error, repeat the call.

        everything: allow a call without filters, which deletes all finished tasks.
        among: refuse the tasks with other ids. Pass the `ids` of a dry run to delete no more than it reported.
        dry_run, timeout: as for `delete`.
        """
        for option, value in filters.items():
            if value in ("", None):  # probably an unset variable, which must not widen the selection
                raise InvalidOption(f"the filter {option} is empty; give it a value or leave it out")
        has_state = wire_state("state", filters.get("state", ""))
        if not (everything or has_state) and all(value is False or name == "state" for name, value in filters.items()):
            raise InvalidOption("give a filter, or everything=True to delete all finished tasks")
        deletion = await self._begin(dry_run, among, timeout)
        await deletion.delete_each(self.find_all(newest_first=True, timeout=timeout, **filters))
        await deletion.delete_postponed()
        return deletion.result()

    async def _begin(self, dry_run: bool, among: Collection[str] | None, timeout: float | None) -> "_Deletion":
        if not dry_run:
            await self._calls.require_level(levels.TASK_INDEX, "the deletion of tasks", timeout)
        return _Deletion(self, dry_run, None if among is None else frozenset(among), timeout)


@final
class _Deletion:
    """One call of `delete` or `delete_all`. Descendants go before their run, so that a repeated call finds them."""

    def __init__(
        self, calls: DeletingCalls, dry_run: bool, among: frozenset[str] | None, timeout: float | None
    ) -> None:
        self._calls = calls
        self._dry_run = dry_run
        self._among = among
        self._timeout = timeout
        self._deleted: dict[str, None] = {}  # an ordered set
        self._reasons: dict[str, str] = {}
        self._runs: set[str] = set()  # a filter may match a run and its parent, and reused ids may form a cycle
        self._postponed: list[TaskInfo] = []  # the tasks of groups whose final task may yet be deleted

    def result(self) -> Deleted:
        return Deleted(tuple(self._deleted), self._reasons)

    async def delete_id(self, id_: str, exact: bool) -> None:
        try:
            task = await self._calls.get(id_, exact=exact, timeout=self._timeout)
        except NotFound as error:
            if not error.message.startswith(PRUNED):
                raise
            await self._delete_children(id_)
            await self._dismiss(id_, "done", exact)
        else:
            if reason := await self._obstacle(task):
                raise PreconditionFailed(f"cannot delete the task: {reason}")
            if task.is_workflow:
                await self._delete_children(task.id)
            await self._dismiss(task.id, task.state)

    async def delete_each(self, tasks: AsyncIterator[TaskInfo], concurrency: int = CONCURRENCY) -> None:
        batch: list[TaskInfo] = []
        async for task in tasks:
            batch.append(task)
            if len(batch) == concurrency:
                await self._delete_batch(batch)
                batch = []
        await self._delete_batch(batch)

    async def delete_postponed(self) -> None:
        while ready := [task for task in self._postponed if task.then in self._deleted]:
            self._postponed = [task for task in self._postponed if task.then not in self._deleted]
            for at in range(0, len(ready), CONCURRENCY):
                await self._delete_batch(ready[at : at + CONCURRENCY])

    async def _delete_children(self, id_: str, concurrency: int = CONCURRENCY) -> None:
        self._runs.add(id_)
        await self.delete_each(self._calls.find_all(parent=id_, timeout=self._timeout), concurrency)

    async def _delete_batch(self, tasks: Sequence[TaskInfo]) -> None:
        # Wait for all, so that nothing is deleted after the call has raised an error.
        for error in await asyncio.gather(*map(self._delete_listed, tasks), return_exceptions=True):
            if error is not None:
                raise error

    async def _delete_listed(self, task: TaskInfo) -> None:
        try:
            if reason := await self._obstacle(task):
                self._reasons[task.id] = reason
                self._postponed += [task] * bool(task.then)
            elif task.id not in self._runs:
                if task.is_workflow:
                    await self._delete_children(task.id, concurrency=1)  # this run is already one of a batch
                await self._dismiss(task.id, task.state)
        except NotFound:
            pass  # the task has been deleted meanwhile
        except UpgradeRequired:
            raise
        except (PreconditionFailed, PermissionDenied) as error:
            self._reasons[task.id] = error.message

    async def _obstacle(self, task: TaskInfo) -> str:
        """Return why the task cannot be deleted now, or ""."""
        if task.state not in FINISHED:
            return f"it is {state_word(task.state, task.is_suspended)}"
        if self._among is not None and task.id not in self._among:
            return "it is not among the confirmed tasks"
        # The member would keep such a dead letter as cancelled, and its response would not show that.
        if task.then and task.then not in self._deleted:
            with suppress(NotFound):
                if (await self._calls.get(task.then, timeout=self._timeout)).state != "done":
                    return f"the final task of its group, {task.then}, still needs it"
        return ""

    async def _dismiss(self, id_: str, state: str, exact: bool = True) -> None:
        if not self._dry_run:
            await self._calls.dismiss(id_, if_state=state, exact=exact, timeout=self._timeout)
        self._deleted[id_] = None
        self._reasons.pop(id_, None)
