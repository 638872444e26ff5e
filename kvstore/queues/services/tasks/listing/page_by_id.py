"""Fills one page of a list of tasks in id order.

A page also ends once it has examined enough tasks, and so may end at a task that the caller may not see. Suppose that
it has listed "a", and skipped "b" and "c" of another team. The cursor must not reveal "c", so only this member
remembers it. Another member has to start again after "a". If that member also stopped at "c", a client that alternates
between members would never get further. So after a cursor that it does not know, a member reads on to a visible task.
"""

from collections.abc import Callable
from typing import Final, final

from kvstore.pb.tasks_pb2 import (
    TaskListResponse,
    TaskStatus,
)
from kvstore.queues.services.tasks.listing.cursors import Cursors
from kvstore.queues.services.tasks.listing.page import ListQuery, Page
from kvstore.store.services.permissions import check_unchanged

BATCH_TASKS: Final = 100  # tasks that are read in one step

# Takes an id and a count, and returns the next tasks after that id. An empty batch means that there are no more.
ReadBatch = Callable[[str, int], list[TaskStatus]]


@final
class IdScan:
    def __init__(self, query: ListQuery, cursors: Cursors, matches: Callable[[TaskStatus], bool]) -> None:
        self._query = query
        self._cursors = cursors
        self._matches = matches
        self._auth_table = query.replica.store.auth
        self._budget = query.replica.store.budget()

        last_visible_id, remembered_id = cursors.read(query.request.after)
        self._knows_cursor = remembered_id is not None
        self._last_visible_id = last_visible_id
        self._last_examined_id = remembered_id or last_visible_id
        self._examined = 0
        self._page = Page(query.limit)

    async def run(self, read_batch: ReadBatch) -> TaskListResponse:
        batch = read_batch(self._last_examined_id, BATCH_TASKS)
        while batch and not self._has_page_ended() and not self._query.call.cancelled:
            for status in batch:
                self._examine(status)
                if self._has_page_ended():
                    break
            batch = await self._next_batch(read_batch)
            check_unchanged(self._query.replica, self._auth_table)

        if not batch:
            return TaskListResponse(tasks=self._page.tasks, more=False, after=self._last_visible_id)
        cursor = self._cursors.make(self._last_visible_id, self._last_examined_id)
        return TaskListResponse(tasks=self._page.tasks, more=True, after=cursor)

    def _examine(self, status: TaskStatus) -> None:
        self._last_examined_id = status.task.id
        self._examined += 1
        if self._query.may_see(status):
            self._last_visible_id = status.task.id
            # Clients that predate pruning would take the missing result for an empty one.
            lacks_result = status.is_pruned and not status.keeps_result
            if self._matches(status) and not lacks_result:
                self._page.add(status)

    def _has_page_ended(self) -> bool:
        if self._page.is_full:
            return True
        may_end_here = self._knows_cursor or self._last_visible_id == self._last_examined_id
        return may_end_here and self._examined >= self._query.examined_max

    async def _next_batch(self, read_batch: ReadBatch) -> list[TaskStatus]:
        if self._has_page_ended():
            return read_batch(self._last_examined_id, 1)  # one task is enough to tell whether there are more
        # Read before yielding to the event loop, so that a short list shows one consistent state.
        batch = read_batch(self._last_examined_id, BATCH_TASKS)
        if batch:
            await self._budget.pause_if_spent()
        return batch
