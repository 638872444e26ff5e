"""The calls that read tasks."""

from collections.abc import AsyncGenerator, AsyncIterator
from datetime import datetime
from typing import Final, TypedDict, Unpack

from kvstore.client.durations import InvalidOption, time_ms
from kvstore.client.task_states import WORDS, api_state
from kvstore.client.tasks.base import TaskCallsBase
from kvstore.client.tasks.records import JournalEntry, TaskInfo
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import Task, TaskState

PAGE_TASKS: Final = 1000  # the maximum number of tasks that a member returns in one page


class TaskFilters(TypedDict, total=False):
    """The arguments of `TaskCalls.find` that select tasks. A task must match all that are given."""

    queue: str
    state: str
    prefix: str
    name: str
    parent: str
    only_workflows: bool
    since: datetime | float | None
    until: datetime | float | None
    text: str
    key: str
    only_astray: bool


def wire_state(option: str, word: str) -> TaskState.ValueType:
    """Convert the word for a state to its value in a request. Raises `InvalidOption`, which names `option`."""
    if not word or word.lower() == "unknown":
        return pb.UNKNOWN
    state = api_state(word)
    if state is None:
        raise InvalidOption(f"{option} must be one of {', '.join(WORDS)}, not {word!r}")
    return TaskState.Value(state.upper())


def check_selection(filters: TaskFilters, everything: bool, action: str) -> None:
    """Raise `InvalidOption` if the filters of a call that changes tasks could select too many by accident."""
    for option, value in filters.items():
        if value in ("", None):  # probably an unset variable, which must not widen the selection
            raise InvalidOption(f"the filter {option} is empty; give it a value or leave it out")

    has_state = wire_state("state", filters.get("state", "")) != pb.UNKNOWN
    has_other_filter = any(value for option, value in filters.items() if option != "state")
    if not (everything or has_state or has_other_filter):
        raise InvalidOption(f"give a filter, or everything=True to {action}")


class FindingCalls(TaskCallsBase):
    """The part of `TaskCalls` that reads a task, a journal or a list of tasks."""

    async def get(
        self,
        id_: str,
        *,
        wait: bool = False,
        exact: bool | None = None,
        with_key_holders: bool = False,
        timeout: float | None = None,
    ) -> TaskInfo:
        """Return a task. With `wait`, first wait up to ten seconds for it to finish.

        exact: the id comes from the cluster, so do not look for it in other queues. With False, raise
            `PreconditionFailed` if several of the user's queues have the id. By default, an exact match wins.
        with_key_holders: if the task waits for its key, search its queue for `key_holders`. Not with `wait`.
        """
        request = pb.TaskGetRequest(id=id_, wait=wait, is_exact=exact, with_key_holders=with_key_holders)
        read = self._calls.long_poll if wait else self._calls.read_small
        if with_key_holders:  # the search may take as long as a list
            read = self._read
        response = await read(lambda e: e.tasks.Get, request, timeout)
        return TaskInfo.of(response.status)

    async def _definition(self, id_: str) -> Task:
        """Return the task as it was submitted, with all of its options. The replay of a workflow run needs them."""
        return (await self._status(id_)).task

    async def _status(self, id_: str) -> pb.TaskStatus:
        response: pb.TaskGetResponse = await self._read(lambda e: e.tasks.Get, pb.TaskGetRequest(id=id_), None)
        return response.status

    async def find(
        self,
        queue: str = "",
        state: str = "",
        *,
        prefix: str = "",
        newest_first: bool = False,
        name: str = "",
        parent: str = "",
        only_workflows: bool = False,
        since: datetime | float | None = None,
        until: datetime | float | None = None,
        text: str = "",
        key: str = "",
        only_astray: bool = False,
        limit: int = 100,
        after: str = "",
        timeout: float | None = None,
    ) -> tuple[list[TaskInfo], str]:
        """Return a page of tasks, and the `after` value for the next page ("" after the last page).

        A page may have fewer than `limit` tasks although more follow. Only the last page can be empty. A pruned task
        that keeps its id appears only in lists that are newest first, with `is_pruned`, and can be deleted.

        queue: return only tasks in this queue.
        state: return only tasks in this state: "waiting", "delayed" (which includes "suspended"), "suspended",
            "blocked", "running", "completed" or "done", "dead-lettered" or "failed", or "cancelled".
        prefix: return only tasks whose id starts with this text, as it was submitted or as it is stored.
        newest_first: order the tasks by the time of submission instead of by id. Of a subscription's messages, such a
            list needs the state "failed". Raises `PreconditionFailed` after an upgrade, until the existing tasks
            have been indexed. The state "suspended" and each of the next filters imply this order.
        name: return only tasks of the function with this name.
        parent: return only the children of the workflow run with this id.
        only_workflows: return only workflow runs.
        since, until: return only tasks that were submitted at or after `since`, and before `until`. Each is a
            `datetime` with a time zone, or Unix time in seconds.
        text: return only tasks whose id or JSON arguments contain this text as words, also within a longer number or
            email address (`is_partial_match`). Case matters, except in an email address. No index serves this filter.
        key: return only tasks with this key. No index serves this filter.
        only_astray: return only workflow runs that are astray.
        """
        only_suspended = bool(state) and state.lower() == "suspended"
        only_workflows = only_suspended or only_astray or only_workflows  # only a run can be suspended or astray
        since_ms = _bound_ms("since", since)
        until_ms = _bound_ms("until", until)
        needs_time_order = any((newest_first, name, parent, text, key, only_workflows, since_ms, until_ms))
        request = pb.TaskListRequest(
            queue=queue,
            state=wire_state("state", state),
            prefix=prefix,
            name=name,
            parent=parent,
            text=text,
            key=key,
            only_astray=only_astray,
            only_workflows=only_workflows,
            since_ms=since_ms,
            until_ms=until_ms,
            newest_first=needs_time_order,
            after=after,
            limit=limit,
        )
        if _omits_messages(request):
            raise InvalidOption(
                "this order or filter finds only the dead letters of a subscription; ask for the state dead-lettered, "
                "or list by id and filter only by queue and state"
            )
        return await self._next_page(request, only_suspended, timeout)

    async def _next_page(
        self, request: pb.TaskListRequest, only_suspended: bool, timeout: float | None
    ) -> tuple[list[TaskInfo], str]:
        """Read until a page has a task or is the last one."""
        while True:
            response = await self._read(lambda e: e.tasks.List, request, timeout)
            page = [TaskInfo.of(status) for status in response.tasks]
            if only_suspended:
                page = [task for task in page if task.is_suspended]
            if not response.more:
                return page, ""
            if page:
                return page, response.after
            request.after = response.after

    async def find_all(
        self,
        *,
        newest_first: bool = False,
        limit: int = 0,
        timeout: float | None = None,
        **filters: Unpack[TaskFilters],
    ) -> AsyncGenerator[TaskInfo]:
        """Iterate over the tasks of all pages. The order and the filters are those of `find`.

        limit: stop after this many tasks. 0 means no limit.
        timeout: applies to each request.
        """
        after = ""
        count = 0
        while True:
            size = min(limit - count, PAGE_TASKS) if limit else PAGE_TASKS
            page, after = await self.find(
                newest_first=newest_first, limit=size, after=after, timeout=timeout, **filters
            )
            for task in page:
                yield task
            count += len(page)
            if not after or count == limit:
                return

    async def journal(self, id_: str, *, timeout: float | None = None) -> list[JournalEntry]:
        """Return the journal of a workflow run: its steps, waits, signals and children, in order."""
        entries: list[JournalEntry] = []
        more = True
        while more:
            after = entries[-1].number if entries else 0
            page = await self._journal_page(id_, after, timeout)
            entries += [JournalEntry.of(entry, page.offset_ms) for entry in page.entries]
            more = page.more
        return entries

    async def _journal_page(self, id_: str, after: int, timeout: float | None = None) -> pb.TaskJournalResponse:
        return await self._read(lambda e: e.tasks.Journal, pb.TaskJournalRequest(id=id_, after=after), timeout)


def _bound_ms(option: str, time: datetime | float | None) -> int:
    if time is None:
        return 0
    return max(time_ms(option, time), 1)  # 0 would mean no limit


def _omits_messages(request: pb.TaskListRequest) -> bool:
    """Return whether the request lists a subscription's messages from the index, which has only its dead letters."""
    if not request.newest_first:
        return False
    return request.queue.startswith(SUBSCRIPTION_QUEUE) and request.state != pb.FAILED


async def batches(tasks: AsyncIterator[TaskInfo], size: int) -> AsyncIterator[list[TaskInfo]]:
    batch: list[TaskInfo] = []
    async for task in tasks:
        batch.append(task)
        if len(batch) == size:
            yield batch
            batch = []
    yield batch
