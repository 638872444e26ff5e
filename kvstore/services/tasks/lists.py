"""The lists of tasks and of their names. What the caller may not see is left out.

A list has one of two orders:

    newest first   Reads the index of tasks (search.py), which is sorted by *position*: a task's inverted submission
                   time, followed by its id. Only this order supports the filters by name, parent, time and text.
    by id          Reads the tasks themselves, which are stored by id. To avoid reading all of them, it first narrows
                   the request to `_Candidates`.

If a task's id is already taken in another queue, the task is stored under a *qualified* id: "order-1" then becomes
"kvstore/id/QUEUE_HASH/order-1". The prefix "order-" must find both.
"""

import asyncio
import re
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Final, NamedTuple, final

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
from kvstore.state.tasks.admission.permissions import refuse_reading_queue, refuse_reading_task
from kvstore.state.tasks.commands.indexing import has_index
from kvstore.state.tasks.ledger import index
from kvstore.state.tasks.reads import PAGE_BYTES, list_tasks, qualifiers, queue_of, read_options, read_status
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.consumer_groups import is_subscription
from kvstore.state.tasks.tables.journals import read_continued_payload, read_head
from kvstore.state.tasks.timer_rows import MILLISECOND

LISTED_DEFAULT: Final = 100  # tasks per response if the request has no limit
LISTED_MAX: Final = 1000  # maximum number of tasks or names per response
BATCH_TASKS: Final = 100  # tasks that are read in one step
LOOKED_MAX: Final = 20_000  # maximum number of tasks examined per request
LOOKED_BYTES_MAX: Final = 64 << 20
# A list by id reads the ids of a queue's or a user's tasks from the index and sorts them, if there are at most this
# many.
SORTED_MAX: Final = 5000
TEXT_LENGTH_MAX: Final = 1000  # characters of the text to search for
POLL_SECONDS: Final = 0.25
# How many times a request polls for the index to be complete. A small store is indexed within that time.
INDEX_POLLS: Final = 4

# The cursor of a list with the newest first is a position: its time in hex, a slash and the task's id,
# as in 66f0a1b2c3d4e5f6/order-1.
_CURSOR: Final = re.compile(r"([0-9a-f]{16})/(.+)", re.DOTALL)


class _Candidates(NamedTuple):
    """The tasks that a list by id has to examine: those with one of the ids, and those with one of the id prefixes."""

    ids: Sequence[str] = ()  # sorted
    prefixes: Sequence[str] = ()  # sorted


_ALL_TASKS: Final = _Candidates(prefixes=[""])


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
            check(refuse_reading_queue(auth, who, request.queue))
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
        return not auth.enabled or refuse_reading_task(auth, who, status.task, self._store) is None

    # -- newest first --------------------------------------------------------------------------------

    async def _wait_for_index(self, who: Identity) -> Callable[[str], bool]:
        """Wait briefly until the index is built, and return a test for the queues that the user may see."""
        auth = self._store.auth
        check(auth.refuse_stale(who))
        if self._store.feature_level < schema.LEVEL_TASK_INDEX:
            remedy = "once all members are upgraded, run `kvctl feature-level --raise`"
            raise _no_index_error(f"they need feature level {schema.LEVEL_TASK_INDEX}; {remedy}")
        for _ in range(INDEX_POLLS):
            if has_index(self._server.tasks.ledger.totals, self._store.feature_level):
                return cache(lambda queue: refuse_reading_queue(auth, who, queue) is None)
            await asyncio.sleep(POLL_SECONDS)
        raise _no_index_error("the cluster is still indexing the tasks from before its upgrade")

    async def _newest_first(self, call: Call, request: TaskListRequest, who: Identity) -> TaskListResponse:
        may_read = await self._wait_for_index(who)
        clock_correction = read_offset(self._store)  # the index's times are this far ahead of those that clients see
        low, high = _position_range(request, clock_correction)
        parent_run = None
        if request.parent:
            request.parent = id_to_read(self._store, who, request.parent)
            parent_run = read_head(TaskRows(self._store), request.parent)

        response = TaskListResponse(is_newest_first=True)
        page = _Page(_limit(request))
        examined = 0
        examined_bytes = 0
        async with search(self._server, request.queue, request.state) as task_index:
            async for position in task_index.newest_first(_index_selection(request), low, high, may_read):
                has_examined_enough = examined >= LOOKED_MAX or examined_bytes >= LOOKED_BYTES_MAX
                if page.is_full or has_examined_enough or call.cancelled:
                    response.more = True
                    break
                # The status is newer than the index. The task may have changed its state, or have been deleted.
                status = read_status(self._store, id_at(position), clock_correction)
                if status is None or not self._may_see(who, status):
                    continue

                task = status.task
                response.after = f"{position[: index.TIME.size].hex()}/{task.id}"
                restart_payload = b""
                if request.text and task.is_workflow:
                    restart_payload = read_continued_payload(TaskRows(self._store), task.id)
                examined += 1
                examined_bytes += status.ByteSize() + len(restart_payload)

                if parent_run is not None and task.parent.serial != parent_run.serial:
                    continue  # the task is a child of an earlier run with the same id
                if _has_prefix(task.id, request.prefix) and _matches(request, status, restart_payload):
                    if request.text:
                        status.is_partial_match = not contains(task, restart_payload, request.text, whole=True)
                    page.add(status)
        response.tasks.extend(page.tasks)
        return response

    async def names(self, call: Call) -> TaskNamesResponse:
        """List the names of finished tasks. The index has only their hashes, so one task is read for each name."""
        await self._server.linearizable()
        auth = self._store.auth
        budget = self._store.budget()
        names = set[str]()
        may_read = await self._wait_for_index(self._server.auth.identify(call))
        async with search(self._server) as task_index:
            for state in (DONE + index.PRUNABLE, DONE, FAILED):
                for _, queue, position in task_index.stored_series(index.state_rows(state) + index.BY_NAME):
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

    async def _stored_prefixes(self, request: TaskListRequest) -> list[str]:
        """Return the request's prefix and its qualified forms, in order."""
        if request.queue:
            return sorted([request.prefix, qualified(request.queue, request.prefix)])

        prefixes = [request.prefix]
        budget = self._store.budget()
        for qualifier in qualifiers(self._store):
            prefix = qualifier + request.prefix
            is_in_use = bool(list_tasks(self._store, "", 1, prefix, request.state))
            if is_in_use:
                prefixes.append(prefix)
            await budget.pause_if_spent()
        return sorted(prefixes)

    async def _find_candidates(self, request: TaskListRequest, who: Identity) -> _Candidates:
        """Narrow down the tasks that can match the request, as far as that is cheap."""
        if request.prefix:
            return _Candidates(prefixes=await self._stored_prefixes(request))
        if is_subscription(request.queue):
            return _Candidates(prefixes=_message_prefixes([request.queue]))

        auth = self._store.auth
        ledger = self._server.tasks.ledger
        sees_all = not request.queue and auth.refuse_read(who, QUEUE_KEYS, schema.after(QUEUE_KEYS)) is None
        if sees_all or not has_index(ledger.totals, self._store.feature_level):
            return _ALL_TASKS

        may_read = cache(lambda queue: refuse_reading_queue(auth, who, queue) is None)
        async with search(self._server, request.queue, request.state) as task_index:
            ids = await task_index.ids(SORTED_MAX, lambda queue: may_read(queue) and not is_subscription(queue))
        if ids is None:  # there are too many to sort
            return _ALL_TASKS
        if request.queue:
            return _Candidates(ids)
        # The index lacks the messages of subscriptions, but their ids have known prefixes.
        return _Candidates(ids, _message_prefixes(filter(may_read, ledger.queues)))

    def _read_candidates(
        self, request: TaskListRequest, candidates: _Candidates, after: str, count: int
    ) -> list[TaskStatus]:
        """Return the next batch of candidates after the id `after`. An empty batch means that there are no more."""
        by_prefix: list[TaskStatus] = []
        for prefix in candidates.prefixes:
            if prefix < after[: len(prefix)]:  # the list is past all ids with this prefix
                continue
            by_prefix = list_tasks(self._store, after, count, prefix, request.state)
            if by_prefix:
                break
        return _merge_by_id(by_prefix, self._read_ids(candidates.ids, after, count))

    def _read_ids(self, ids: Sequence[str], after: str, count: int) -> list[TaskStatus]:
        page = _Page(count)
        for id_index in range(bisect_right(ids, after), len(ids)):
            status = read_status(self._store, ids[id_index])
            if status is not None:
                page.add(status)
            if page.is_full:
                break
        return page.tasks

    async def _by_id(self, call: Call, request: TaskListRequest, who: Identity) -> TaskListResponse:
        """Return a page of tasks in id order.

        A page also ends once it has examined LOOKED_MAX tasks, and so may end at a task that the caller may not see.
        The cursor must not reveal that task's id, so only this member remembers it. Another member has to start again
        at the last visible id. If that member also stopped among the hidden tasks, a client that alternates between
        members would never get past them. So after a cursor that it does not know, a member reads on to a visible task.
        """
        auth = self._store.auth
        last_visible_id, remembered_id = self._cursors.read(request.after)
        knows_cursor = remembered_id is not None
        last_examined_id = remembered_id or last_visible_id

        page = _Page(_limit(request))
        examined = 0
        has_page_ended = False
        budget = self._store.budget()
        candidates = await self._find_candidates(request, who)
        read_batch = partial(self._read_candidates, request, candidates)
        batch = read_batch(last_examined_id, BATCH_TASKS)
        while batch and not has_page_ended and not call.cancelled:
            for status in batch:
                last_examined_id = status.task.id
                examined += 1
                if self._may_see(who, status):
                    last_visible_id = last_examined_id
                    # Clients that predate pruning would take the missing result for an empty one.
                    if _matches(request, status) and not status.is_pruned:
                        page.add(status)

                may_end_here = knows_cursor or last_visible_id == last_examined_id
                has_examined_enough = examined >= LOOKED_MAX and may_end_here
                if page.is_full or has_examined_enough:
                    has_page_ended = True
                    break

            # The next batch is read before yielding to the event loop, so that a short list shows one consistent state.
            # Once the page is complete, one task is enough to tell whether there are more.
            batch = read_batch(last_examined_id, 1 if has_page_ended else BATCH_TASKS)
            if batch and not has_page_ended:
                await budget.pause_if_spent()
            check_unchanged(self._server, auth)

        cursor = self._cursors.make(last_visible_id, last_examined_id) if batch else last_visible_id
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


def _merge_by_id(first: list[TaskStatus], second: list[TaskStatus]) -> list[TaskStatus]:
    """Merge batches from two sources in id order, up to the lower of their last ids.

    For example, [a, c] and [b, e] give [a, b, c]. The task e has to wait, since the first source may continue with d.
    """
    last_ids = [batch[-1].task.id for batch in (first, second) if batch]
    end = min(last_ids, default="")
    by_id = {status.task.id: status for status in first + second}
    return [by_id[id_] for id_ in sorted(by_id) if id_ <= end]


def _message_prefixes(queues: Iterable[str]) -> list[str]:
    names = [queue.removeprefix(SUBSCRIPTION_QUEUE) for queue in queues if is_subscription(queue)]
    return sorted([prefix for name in names for prefix in message_prefixes(name)])


def _no_index_error(reason: str) -> KvError:
    return KvError(Code.FAILED_PRECONDITION, f"{CANNOT_USE}lists of the newest tasks yet: {reason}")


def _index_selection(request: TaskListRequest) -> bytes:
    if request.parent:
        return index.selection(index.BY_PARENT, request.parent)
    if request.name:
        return index.selection(index.BY_NAME, request.name)
    return index.WORKFLOWS if request.only_workflows else index.ALL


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
        cursor = _CURSOR.fullmatch(request.after)
        if cursor is None:
            raise bad_request("`after` must come from the previous page of a list with the newest tasks first")
        time, id_ = cursor.groups()
        low = max(low, bytes.fromhex(time) + id_.encode() + b"\0")
    return low, high


def _matches(request: TaskListRequest, status: TaskStatus, restart_payload: bytes = b"") -> bool:
    """Whether a task passes the request's filters.

    restart_payload: the arguments with which a workflow run has restarted itself, if any. They are searched too.
    """
    task = status.task
    # A filter that is empty or 0 matches every task.
    if request.queue not in ("", task.queue) or request.state not in (0, status.state):
        return False
    if request.name not in ("", task.name) or request.parent not in ("", task.parent.id):
        return False
    if request.only_workflows and not task.is_workflow:
        return False
    return not request.text or contains(task, restart_payload, request.text)
