"""The calls that read tasks."""

from kvstore.client.durations import InvalidOption
from kvstore.client.tasks.base import TaskCallsBase
from kvstore.client.tasks.records import JournalEntry, TaskInfo
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import Task, TaskState


class FindingCalls(TaskCallsBase):
    """The part of `TaskCalls` that reads a task, a journal or a list of tasks."""

    async def get(self, id_: str, *, wait: bool = False, timeout: float | None = None) -> TaskInfo:
        """Return a task. With `wait`, first wait up to ten seconds for it to finish."""
        request = pb.TaskGetRequest(id=id_, wait=wait)
        return TaskInfo.of((await self._read(lambda e: e.tasks.Get, request, timeout)).status)

    async def _definition(self, id_: str) -> Task:
        response: pb.TaskGetResponse = await self._read(lambda e: e.tasks.Get, pb.TaskGetRequest(id=id_), None)
        return response.status.task

    async def find(
        self,
        queue: str = "",
        state: str = "",
        *,
        prefix: str = "",
        limit: int = 100,
        after: str = "",
        timeout: float | None = None,
    ) -> tuple[list[TaskInfo], str]:
        """Return a page of tasks in id order, and the `after` value for the next page ("" after the last page).

        queue, state: return only tasks in this queue or state.
        prefix: return only tasks whose id starts with this text.
        """
        # "dead" is accepted to match `QueueInfo.dead`.
        name = "FAILED" if state == "dead" else (state or "unknown").upper()
        if name not in TaskState.keys():  # noqa: SIM118 (it is not a dictionary)
            raise InvalidOption(f"state must be one of {', '.join(TaskState.keys()[1:]).lower()}, not {state!r}")
        wanted = TaskState.Value(name)
        request = pb.TaskListRequest(queue=queue, state=wanted, after=after, limit=limit, prefix=prefix)
        response = await self._read(lambda e: e.tasks.List, request, timeout)
        return [TaskInfo.of(one) for one in response.tasks], response.after if response.more else ""

    async def journal(self, id_: str, *, timeout: float | None = None) -> list[JournalEntry]:
        """Return the journal of a workflow run: its steps, waits, signals and children, in order."""
        found: list[JournalEntry] = []
        more = True
        while more:
            page = await self._journal_page(id_, found[-1].number if found else 0, timeout)
            found += [JournalEntry.of(entry, page.offset_ms) for entry in page.entries]
            more = page.more
        return found

    async def _journal_page(self, id_: str, after: int, timeout: float | None = None) -> pb.TaskJournalResponse:
        return await self._read(lambda e: e.tasks.Journal, pb.TaskJournalRequest(id=id_, after=after), timeout)
