"""The lists of tasks and of their names. What the caller may not see is left out.

A list is either newest first, or in id order. Newest first uses the index of tasks (search.py), in which a task's
*position* is its inverted submission time followed by its id. Times in the index are log times, which are ahead of the
times in a request by `offset` nanoseconds.
"""

import asyncio
import re
from bisect import bisect_right
from collections.abc import Callable, Iterable
from functools import cache, partial
from typing import Final, final

from kvstore.auth.table import Identity
from kvstore.common.reserved import QUEUE_KEYS, SUBSCRIPTION_QUEUE
from kvstore.common.task_rules import message_prefixes, qualified, qualifier_of
from kvstore.errors import CANNOT_USE, Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.pb.tasks_pb2 import (
    DONE,
    FAILED,
    TaskListRequest,
    TaskListResponse,
    TaskNamesResponse,
    TaskStatus,
)
from kvstore.rpc.server.base import Call
from kvstore.server.server import KvServer
from kvstore.services.permissions import check, check_unchanged
from kvstore.services.tasks.checks import bad_request
from kvstore.services.tasks.cursors import Cursors
from kvstore.services.tasks.search import END, id_at, search
from kvstore.services.tasks.text_filter import contains
from kvstore.state.tasks.admission.ids import id_to_read
from kvstore.state.tasks.admission.permissions import refuse_queue, refuse_task
from kvstore.state.tasks.commands.indexing import has_index
from kvstore.state.tasks.ledger import index
from kvstore.state.tasks.reads import PAGE_BYTES, list_tasks, qualifiers, queue_of, read_options, read_status
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.consumer_groups import is_subscription
from kvstore.state.tasks.tables.journals import read_continued_payload, read_head
from kvstore.state.tasks.timer_rows import MILLISECOND

LISTED_DEFAULT: Final = 100  # tasks per response if the request has no limit
LISTED_MAX: Final = 1000  # maximum number of tasks or names per response
PAGE_TASKS: Final = 100  # tasks that are read in one step
LOOKED_MAX: Final = 20_000  # maximum number of tasks examined per request
LOOKED_BYTES_MAX: Final = 64 << 20
SORTED_MAX: Final = 5000  # in id order, up to this many tasks of a queue or a user are read from the index and sorted
TEXT_LENGTH_MAX: Final = 1000  # characters of the text to search for
POLL_SECONDS: Final = 0.25
INDEX_POLLS: Final = 4  # how often a request checks whether indexing has finished, which is quick in a small store

# The cursor of a list with the newest first is a position: its time in hex, a slash and the task's id.
_CURSOR: Final = re.compile(r"([0-9a-f]{16})/(.+)", re.DOTALL)

Pages = Callable[[str, int], list[TaskStatus]]  # given an id and a count, returns the next tasks in id order


@final
class _Page:
    """The tasks of one response."""

    def __init__(self, limit: int) -> None:
        self.tasks: list[TaskStatus] = []
        self._limit = limit
        self._size = 0

    def add(self, status: TaskStatus) -> None:
        self.tasks.append(status)
        self._size += status.ByteSize()

    @property
    def is_full(self) -> bool:
        return len(self.tasks) == self._limit or self._size >= PAGE_BYTES


@final
class Lists:
    def __init__(self, server: KvServer) -> None:
        self._server = server
        self._store = server.store
        self._cursors = Cursors()

    async def tasks(self, call: Call, request: TaskListRequest) -> TaskListResponse:
        if len(request.text) > TEXT_LENGTH_MAX:
            raise bad_request(f"the text to search for can have at most {TEXT_LENGTH_MAX} characters")
        await self._server.linearizable()
        auth = self._store.auth
        who = self._server.auth.identify(call)
        if request.queue:
            check(refuse_queue(auth, who, request.queue))
        else:
            check(auth.refuse_stale(who))

        if _needs_index(request):
            response = await self._newest_first(call, request, who)
        else:
            response = await self._by_id(call, request, who)
        check_unchanged(self._server, auth)
        return response

    def _may_see(self, who: Identity, status: TaskStatus) -> bool:
        auth = self._store.auth
        return not auth.enabled or refuse_task(auth, who, status.task, self._store) is None

    # -- newest first --------------------------------------------------------------------------------

    async def _readable_queues(self, who: Identity) -> Callable[[str], bool]:
        """Return a test for the queues that the user may see. Raises KvError if the index cannot be used."""
        auth = self._store.auth
        check(auth.refuse_stale(who))
        if self._store.feature_level < schema.LEVEL_TASK_INDEX:
            remedy = "once all members are upgraded, run `kvctl feature-level --raise`"
            raise _no_index(f"they need feature level {schema.LEVEL_TASK_INDEX}; {remedy}")
        for _ in range(INDEX_POLLS):
            if has_index(self._server.tasks.ledger.totals, self._store.feature_level):
                return cache(lambda queue: refuse_queue(auth, who, queue) is None)
            await asyncio.sleep(POLL_SECONDS)
        raise _no_index("the cluster is still indexing the tasks from before its upgrade")

    async def _newest_first(self, call: Call, request: TaskListRequest, who: Identity) -> TaskListResponse:
        may_read = await self._readable_queues(who)
        offset = read_offset(self._store)
        low, high = _bounds(request, offset)
        parent = None
        if request.parent:
            request.parent = id_to_read(self._store, who, request.parent)
            parent = read_head(TaskRows(self._store), request.parent)

        response = TaskListResponse(is_newest_first=True)
        page = _Page(_limit(request))
        examined = 0
        examined_bytes = 0
        async with search(self._server, request.queue, request.state) as indexed:
            async for position in indexed.newest_first(_selection(request), low, high, may_read):
                has_examined_enough = examined >= LOOKED_MAX or examined_bytes >= LOOKED_BYTES_MAX
                if page.is_full or has_examined_enough or call.cancelled:
                    response.more = True
                    break
                # The status is newer than the index. The task may have changed its state, or have been deleted.
                status = read_status(self._store, id_at(position), offset)
                if status is None or not self._may_see(who, status):
                    continue

                task = status.task
                response.after = f"{position[: index.TIME.size].hex()}/{task.id}"
                continued = b""
                if request.text and task.is_workflow:
                    continued = read_continued_payload(TaskRows(self._store), task.id)
                examined += 1
                examined_bytes += status.ByteSize() + len(continued)

                if parent is not None and task.parent.serial != parent.serial:
                    continue  # the task is a child of an earlier run with the same id
                if _has_prefix(task.id, request.prefix) and _matches(request, status, continued):
                    if request.text:
                        status.is_partial_match = not contains(task, continued, request.text, whole=True)
                    page.add(status)
        response.tasks.extend(page.tasks)
        return response

    async def names(self, call: Call) -> TaskNamesResponse:
        """List the names of finished tasks. The index has only their hashes, so one task is read for each name."""
        await self._server.linearizable()
        auth = self._store.auth
        budget = self._store.budget()
        names = set[str]()
        may_read = await self._readable_queues(self._server.auth.identify(call))
        async with search(self._server) as indexed:
            for state in (DONE + index.PRUNABLE, DONE, FAILED):
                for _, queue, position in indexed.stored_series(index.state_rows(state) + index.BY_NAME):
                    rows = TaskRows(self._store)
                    id_ = id_at(position)
                    is_listed = may_read(queue) and not is_subscription(queue)
                    if is_listed and queue_of(rows, id_) == queue:
                        names.add(read_options(rows, id_).name)
                    if len(names) > LISTED_MAX or call.cancelled:
                        break
                    await budget.pause_if_spent()
        check_unchanged(self._server, auth)
        return TaskNamesResponse(names=sorted(names)[:LISTED_MAX], more=len(names) > LISTED_MAX)

    # -- in id order ---------------------------------------------------------------------------------

    async def _pages(self, request: TaskListRequest, who: Identity) -> Pages:
        """Return the cheapest way to read all tasks that the request may ask for."""
        ids: list[str] = []
        if request.prefix:
            prefixes = await self._stored_prefixes(request)
        else:
            ids, prefixes = await self._candidates(request, who)
        return partial(self._read_candidates, request, ids, prefixes)

    async def _stored_prefixes(self, request: TaskListRequest) -> list[str]:
        """Return the request's prefix and its qualified forms, in order."""
        if request.queue:
            return sorted([request.prefix, qualified(request.queue, request.prefix)])

        prefixes = [request.prefix]
        budget = self._store.budget()
        for qualifier in qualifiers(self._store):
            prefix = qualifier + request.prefix
            if list_tasks(self._store, "", 1, prefix, request.state):
                prefixes.append(prefix)
            await budget.pause_if_spent()
        return sorted(prefixes)

    async def _candidates(self, request: TaskListRequest, who: Identity) -> tuple[list[str], list[str]]:
        """Return ids and id prefixes that together cover the request's tasks. The empty prefix covers all tasks."""
        if is_subscription(request.queue):
            return [], _message_prefixes([request.queue])

        auth = self._store.auth
        ledger = self._server.tasks.ledger
        sees_all = not request.queue and auth.refuse_read(who, QUEUE_KEYS, schema.after(QUEUE_KEYS)) is None
        if sees_all or not has_index(ledger.totals, self._store.feature_level):
            return [], [""]

        may_read = cache(lambda queue: refuse_queue(auth, who, queue) is None)
        async with search(self._server, request.queue, request.state) as indexed:
            ids = await indexed.ids(SORTED_MAX, lambda queue: may_read(queue) and not is_subscription(queue))
        if ids is None:  # there are too many to sort
            return [], [""]
        if request.queue:
            return ids, []
        # The index lacks the messages of subscriptions, but their ids have known prefixes.
        return ids, _message_prefixes(filter(may_read, ledger.queues))

    def _read_candidates(
        self, request: TaskListRequest, ids: list[str], prefixes: list[str], after: str, count: int
    ) -> list[TaskStatus]:
        by_prefix: list[TaskStatus] = []
        for prefix in prefixes:
            if prefix < after[: len(prefix)]:  # the list is past all ids with this prefix
                continue
            by_prefix = list_tasks(self._store, after, count, prefix, request.state)
            if by_prefix:
                break
        return _merged(by_prefix, self._read_ids(ids, after, count))

    def _read_ids(self, ids: list[str], after: str, count: int) -> list[TaskStatus]:
        page = _Page(count)
        for position in range(bisect_right(ids, after), len(ids)):
            status = read_status(self._store, ids[position])
            if status is not None:
                page.add(status)
            if page.is_full:
                break
        return page.tasks

    async def _by_id(self, call: Call, request: TaskListRequest, who: Identity) -> TaskListResponse:
        auth = self._store.auth
        last_visible, after = self._cursors.read(request.after)
        # A hidden position is known only to the member that made the cursor. If that was another member (`after` is
        # None), end the page at a visible task. Otherwise, a client that switches members could get stuck at hidden
        # tasks.
        may_end_hidden = after is not None
        after = after or last_visible

        page = _Page(_limit(request))
        examined = 0
        is_complete = False
        budget = self._store.budget()
        read_batch = await self._pages(request, who)
        batch = read_batch(after, PAGE_TASKS)
        while batch and not is_complete and not call.cancelled:
            for status in batch:
                after = status.task.id
                examined += 1
                if self._may_see(who, status):
                    last_visible = after
                    # Clients that predate pruning would take the missing result for an empty one.
                    if _matches(request, status) and not status.is_pruned:
                        page.add(status)

                may_end_here = may_end_hidden or last_visible == after
                has_examined_enough = examined >= LOOKED_MAX and may_end_here
                if page.is_full or has_examined_enough:
                    is_complete = True
                    break

            # The next batch is read before yielding to the event loop, so that a short list shows one consistent state.
            # Once the page is complete, one task is enough to tell whether there are more.
            batch = read_batch(after, 1 if is_complete else PAGE_TASKS)
            if batch and not is_complete:
                await budget.pause_if_spent()
            check_unchanged(self._server, auth)

        cursor = self._cursors.make(last_visible, after) if batch else last_visible
        return TaskListResponse(tasks=page.tasks, more=bool(batch), after=cursor)


def _limit(request: TaskListRequest) -> int:
    return min(request.limit or LISTED_DEFAULT, LISTED_MAX)


def _has_prefix(id_: str, prefix: str) -> bool:
    """Whether the stored id, or the one that the submitter has requested, begins with the prefix."""
    return id_.startswith(prefix) or id_.startswith(qualifier_of(id_) + prefix)


def _needs_index(request: TaskListRequest) -> bool:
    """Whether the request asks for the newest tasks first, or has a filter that only such a list supports."""
    filters = (request.name, request.parent, request.only_workflows, request.since_ms, request.until_ms, request.text)
    return request.newest_first or any(filters)


def _merged(first: list[TaskStatus], second: list[TaskStatus]) -> list[TaskStatus]:
    """Merge batches from two sources in id order. Either source may have more, so stop at the lower last id."""
    last_ids = [batch[-1].task.id for batch in (first, second) if batch]
    end = min(last_ids, default="")
    by_id = {status.task.id: status for status in first + second}
    return [by_id[id_] for id_ in sorted(by_id) if id_ <= end]


def _message_prefixes(queues: Iterable[str]) -> list[str]:
    names = [queue.removeprefix(SUBSCRIPTION_QUEUE) for queue in queues if is_subscription(queue)]
    return sorted([prefix for name in names for prefix in message_prefixes(name)])


def _no_index(reason: str) -> KvError:
    return KvError(Code.FAILED_PRECONDITION, f"{CANNOT_USE}lists of the newest tasks yet: {reason}")


def _selection(request: TaskListRequest) -> bytes:
    if request.parent:
        return index.selection(index.BY_PARENT, request.parent)
    if request.name:
        return index.selection(index.BY_NAME, request.name)
    return index.WORKFLOWS if request.only_workflows else index.ALL


def _bounds(request: TaskListRequest, offset: int) -> tuple[bytes, bytes]:
    """Return the interval [low, high) of the positions that the request asks for. Raises KvError."""
    low = b""
    high = END
    # Later times sort first, so `until_ms` gives the lower bound, and `since_ms` the upper one.
    if request.until_ms:
        low = index.inverted(request.until_ms * MILLISECOND + offset - 1)
    if request.since_ms:
        high = index.inverted(request.since_ms * MILLISECOND + offset - 1)

    if request.after:
        cursor = _CURSOR.fullmatch(request.after)
        if cursor is None:
            raise bad_request("`after` must come from the previous page of a list with the newest tasks first")
        time, id_ = cursor.groups()
        low = max(low, bytes.fromhex(time) + id_.encode() + b"\0")
    return low, high


def _matches(request: TaskListRequest, status: TaskStatus, continued: bytes = b"") -> bool:
    """Whether a task passes the request's filters. `continued` has the arguments with which a run has continued."""
    task = status.task
    # A filter that is empty or 0 matches every task.
    if request.queue not in ("", task.queue) or request.state not in (0, status.state):
        return False
    if request.name not in ("", task.name) or request.parent not in ("", task.parent.id):
        return False
    if request.only_workflows and not task.is_workflow:
        return False
    return not request.text or contains(task, continued, request.text)
