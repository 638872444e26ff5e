"""Fills one page of a list of tasks with the newest first.

It reads the index of tasks (search.py), which is sorted by *position*: a task's inverted submission time, followed by
its id. The cursor is the last position examined, written as in 66f0a1b2c3d4e5f6/order-1.
"""

import re
from collections.abc import Callable
from typing import Final, final

from kvstore.pb.tasks_pb2 import (
    FAILED,
    JournalHead,
    Task,
    TaskListRequest,
    TaskListResponse,
    TaskStatus,
)
from kvstore.queues.services.tasks.checks import bad_request
from kvstore.queues.services.tasks.listing.page import ListQuery, Page
from kvstore.queues.services.tasks.listing.search import END, id_at, search
from kvstore.queues.services.tasks.text_filter import contains
from kvstore.queues.state.tasks.admission.ids import id_to_read
from kvstore.queues.state.tasks.ledger import index
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.journals import read_continued_payload, read_head
from kvstore.queues.state.tasks.timer_rows import MILLISECOND
from kvstore.store.state.mvcc.history.time_corrections import read_offset

EXAMINED_BYTES_MAX: Final = 64 << 20  # a page ends once the tasks that it has examined are this large
_CURSOR: Final = re.compile(r"([0-9a-f]{16})/(.+)", re.DOTALL)


# Takes a task's id and the correction for its times. Returns None if there is no such task.
ReadStatus = Callable[[str, int], TaskStatus | None]
# Takes a task and its restart payload, and returns whether it passes the request's filters.
Matches = Callable[[TaskStatus, bytes], bool]


@final
class NewestFirstScan:
    def __init__(self, query: ListQuery, matches: Matches) -> None:
        self._query = query
        self._request = query.request
        self._store = query.replica.store
        self._matches = matches
        self._parent_run: JournalHead | None = None  # the workflow run whose children are requested
        self._examined = 0
        self._examined_bytes = 0
        self._page = Page(query.limit)

    async def run(self, read: ReadStatus, may_read_queue: Callable[[str], bool]) -> TaskListResponse:
        request = self._request
        clock_correction = read_offset(self._store)  # the index's times are this far ahead of those that clients see
        low, high = _position_range(request, clock_correction)
        if request.parent:
            self._resolve_parent()

        response = TaskListResponse(is_newest_first=True)
        state = FAILED if request.only_astray else request.state
        async with search(self._query.replica, self._query.tasks, request.queue, state) as task_index:
            async for position in task_index.newest_first(_index_selection(request), low, high, may_read_queue):
                if self._has_page_ended():
                    response.more = True
                    break
                # The status is newer than the index. The task may have changed its state, or have been deleted.
                status = read(id_at(position), clock_correction)
                if status is not None and self._query.may_see(status):
                    response.after = _encode_cursor(position, status.task.id)
                    self._examine(status)
        response.tasks.extend(self._page.tasks)
        return response

    def _resolve_parent(self) -> None:
        """Replace the request's `parent` with the id under which that run is stored, and look the run up."""
        self._request.parent = id_to_read(self._store, self._query.who, self._request.parent)
        self._parent_run = read_head(TaskRows(self._store), self._request.parent)

    def _has_page_ended(self) -> bool:
        has_examined_enough = self._examined >= self._query.examined_max or self._examined_bytes >= EXAMINED_BYTES_MAX
        return self._page.is_full or has_examined_enough or self._query.call.cancelled

    def _examine(self, status: TaskStatus) -> None:
        """Add the task to the page if it passes the filters."""
        request = self._request
        task = status.task
        restart_payload = self._restart_payload(task)
        self._examined += 1
        self._examined_bytes += status.ByteSize() + len(restart_payload)

        if self._parent_run is not None and task.parent.serial != self._parent_run.serial:
            return  # the task is a child of an earlier run with the same id
        if not self._matches(status, restart_payload):
            return
        if request.text:  # for example, 1042 matches only a part of 1042.5
            status.is_partial_match = not contains(task, restart_payload, request.text, whole=True)
        self._page.add(status)

    def _restart_payload(self, task: Task) -> bytes:
        """Return the arguments with which a workflow run has restarted itself, if a text filter needs them."""
        if self._request.text and task.is_workflow:
            return read_continued_payload(TaskRows(self._store), task.id)
        return b""


def _index_selection(request: TaskListRequest) -> bytes:
    """Choose the part of the index that serves the request's narrowest filter."""
    if request.parent:
        return index.selection(index.BY_PARENT, request.parent)
    if request.name:
        return index.selection(index.BY_NAME, request.name)
    return index.WORKFLOWS if request.only_workflows or request.only_astray else index.ALL


def _position_range(request: TaskListRequest, clock_correction: int) -> tuple[bytes, bytes]:
    """Return the interval [low, high) of the positions that the request asks for. Raises KvError."""
    low = b""
    high = END
    # Later times sort first, so `until_ms` gives the lower bound, and `since_ms` the upper one. Subtracting
    # one nanosecond excludes the time `until_ms` itself, and includes `since_ms`.
    if request.until_ms:
        low = index.inverted(request.until_ms * MILLISECOND + clock_correction - 1)
    if request.since_ms:
        high = index.inverted(request.since_ms * MILLISECOND + clock_correction - 1)

    if request.after:
        low = max(low, _decode_cursor(request.after) + b"\0")
    return low, high


def _encode_cursor(position: bytes, task_id: str) -> str:
    inverted_time = position[: index.TIME.size]
    return f"{inverted_time.hex()}/{task_id}"


def _decode_cursor(cursor: str) -> bytes:
    match = _CURSOR.fullmatch(cursor)
    if match is None:
        raise bad_request("`after` must come from the previous page of a list with the newest tasks first")
    inverted_time, task_id = match.groups()
    return bytes.fromhex(inverted_time) + task_id.encode()
