"""The lists of tasks, of their names and of schedules. What the caller may not see is left out."""

import asyncio
import re
import sys
from bisect import bisect_right
from collections.abc import Callable, Iterable
from functools import cache
from typing import Final, final

from kvstore.auth.table import Identity
from kvstore.common.reserved import QUEUE_KEYS, SUBSCRIPTION_QUEUE
from kvstore.common.task_rules import message_prefixes, qualified
from kvstore.errors import CANNOT_USE, Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.mvcc.store import MvccStore
from kvstore.pb.tasks_pb2 import (
    DONE,
    FAILED,
    TaskListRequest,
    TaskListResponse,
    TaskNamesResponse,
    TaskSchedule,
    TaskSchedulesRequest,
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
from kvstore.state.tasks.reads import PAGE_BYTES, list_tasks, queue_of, read_options, read_status
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables import index
from kvstore.state.tasks.tables.consumer_groups import is_subscription
from kvstore.state.tasks.tables.journals import read_continued_payload, read_head
from kvstore.state.tasks.tables.schedules import given_name, list_schedules, stored_name
from kvstore.state.tasks.timer_rows import MILLISECOND

LISTED_MAX: Final = 1000  # maximum number of tasks or names per response
PAGE_TASKS: Final = 100  # tasks that are read in one step
LOOKED_MAX: Final = 20_000  # maximum number of tasks examined per request
LOOKED_BYTES_MAX: Final = 64 << 20
SORTED_MAX: Final = 5000  # in id order, up to this many tasks of a queue or a user are read from the index and sorted
TEXT_LENGTH_MAX: Final = 1000  # characters of the text to search for
POLL_SECONDS: Final = 0.25
INDEX_POLLS: Final = 4  # how often a request looks whether the index is complete, since a small store's soon is

_CURSOR: Final = re.compile(r"([0-9a-f]{16})/(.+)", re.DOTALL)

Pages = Callable[[str, int], list[TaskStatus]]  # given an id and a count, returns the next tasks in id order


@final
class Lists:
    def __init__(self, server: KvServer) -> None:
        self._server = server
        self._store = server.store
        self._cursors = Cursors()

    async def tasks(self, call: Call, request: TaskListRequest) -> TaskListResponse:
        filters = (request.name, request.parent, request.only_workflows, request.since_ms, request.until_ms)
        is_newest_first = request.newest_first or request.text or any(filters)
        if len(request.text) > TEXT_LENGTH_MAX:
            raise bad_request(f"the text to search for can have at most {TEXT_LENGTH_MAX} characters")
        await self._server.linearizable()
        auth = self._store.auth
        who = self._server.auth.identify(call)
        check(refuse_queue(auth, who, request.queue) if request.queue else auth.refuse_stale(who))
        response = await (self._newest_first if is_newest_first else self._by_id)(call, request, who)
        check_unchanged(self._server, auth)
        return response

    def _may_see(self, who: Identity, status: TaskStatus) -> bool:
        return not self._store.auth.enabled or refuse_task(self._store.auth, who, status.task, self._store) is None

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
        wanted = min(request.limit or 100, LISTED_MAX)
        offset = read_offset(self._store)
        low, high = _bounds(request, offset)
        if request.parent:
            request.parent = id_to_read(self._store, who, request.parent)
        parent = read_head(TaskRows(self._store), request.parent) if request.parent else None
        response = TaskListResponse(is_newest_first=True)
        looked = 0
        looked_bytes = 0
        size = 0
        async with search(self._server, request.queue, request.state) as found:
            async for position in found.newest_first(_selection(request), low, high, may_read):
                has_looked = looked >= LOOKED_MAX or looked_bytes >= LOOKED_BYTES_MAX or call.cancelled
                if len(response.tasks) == wanted or size >= PAGE_BYTES or has_looked:
                    response.more = True
                    break
                # The status is newer than the index. The task may have changed its state, or have been deleted.
                status = read_status(self._store, id_at(position), offset)
                if status is None or not self._may_see(who, status):
                    continue
                response.after = f"{position[: index.TIME.size].hex()}/{status.task.id}"
                may_continue = request.text and status.task.is_workflow
                continued = read_continued_payload(TaskRows(self._store), status.task.id) if may_continue else b""
                looked = looked + 1
                looked_bytes = looked_bytes + status.ByteSize() + len(continued)
                is_own = parent is None or status.task.parent.serial == parent.serial  # not of an earlier run
                if is_own and status.task.id.startswith(request.prefix) and _matches(request, status, continued):
                    if request.text:
                        status.is_partial_match = not contains(status.task, continued, request.text, whole=True)
                    response.tasks.append(status)
                    size += status.ByteSize()
        return response

    async def names(self, call: Call) -> TaskNamesResponse:
        await self._server.linearizable()
        auth = self._store.auth
        budget = self._store.budget()
        names = set[str]()
        may_read = await self._readable_queues(self._server.auth.identify(call))
        async with search(self._server) as found:
            for state in (DONE + index.PRUNABLE, DONE, FAILED):
                for _, queue, position in found.stored_series(index.state_rows(state) + index.BY_NAME):
                    rows = TaskRows(self._store)
                    id_ = id_at(position)
                    if may_read(queue) and not is_subscription(queue) and queue_of(rows, id_) == queue:
                        names.add(read_options(rows, id_).name)
                    if len(names) > LISTED_MAX or call.cancelled:
                        break
                    await budget.pause_if_spent()
        check_unchanged(self._server, auth)
        return TaskNamesResponse(names=sorted(names)[:LISTED_MAX], more=len(names) > LISTED_MAX)

    # -- in id order ---------------------------------------------------------------------------------

    async def _pages(self, request: TaskListRequest, who: Identity) -> Pages:
        """Return the cheapest way to read all tasks that the request may ask for."""
        auth = self._store.auth
        ledger = self._server.tasks.ledger
        ids: list[str] | None = None
        prefixes = [request.prefix]
        if is_subscription(request.queue) and not request.prefix:
            prefixes = _message_prefixes([request.queue])
        elif not request.prefix and has_index(self._server.tasks.ledger.totals, self._store.feature_level):
            sees_all = not request.queue and auth.refuse_read(who, QUEUE_KEYS, schema.after(QUEUE_KEYS)) is None
            may_read = cache(lambda queue: refuse_queue(auth, who, queue) is None)
            if not sees_all:
                async with search(self._server, request.queue, request.state) as found:
                    ids = await found.ids(SORTED_MAX, lambda queue: may_read(queue) and not is_subscription(queue))
            if ids is not None:  # the index lacks the messages of subscriptions, but their ids have known prefixes
                prefixes = [] if request.queue else _message_prefixes(filter(may_read, ledger.queues))

        def scan(after: str, count: int) -> list[TaskStatus]:
            pages = (list_tasks(self._store, after, count, prefix, request.state) for prefix in prefixes)
            sources = [
                page for page in (next(filter(None, pages), []), self._read_ids(ids or [], after, count)) if page
            ]
            last = min([page[-1].task.id for page in sources], default="")  # either source may go on after its page
            merged = {status.task.id: status for page in sources for status in page if status.task.id <= last}
            return [merged[id_] for id_ in sorted(merged)]

        return scan

    def _read_ids(self, ids: list[str], after: str, count: int) -> list[TaskStatus]:
        found = list[TaskStatus]()
        size = 0
        for at in range(bisect_right(ids, after), len(ids)):
            if (status := read_status(self._store, ids[at])) is not None:
                found.append(status)
                size += status.ByteSize()
            if len(found) == count or size >= PAGE_BYTES:
                break
        return found

    async def _by_id(self, call: Call, request: TaskListRequest, who: Identity) -> TaskListResponse:
        auth = self._store.auth
        wanted = min(request.limit or 100, LISTED_MAX)
        found: list[TaskStatus] = []
        seen, after = self._cursors.read(request.after)
        # A hidden position is known only to the member that made the cursor. If that was another member (`after` is
        # None), end the page at a visible task. Otherwise, a client that switches members could get stuck at hidden
        # tasks.
        may_end_hidden = after is not None
        after = after or seen
        looked = 0
        size = 0
        budget = self._store.budget()
        is_full = False
        following = await self._pages(request, who)
        page = following(after, PAGE_TASKS)
        while page and not is_full and not call.cancelled:
            for status in page:
                after = status.task.id
                looked = looked + 1
                if self._may_see(who, status):
                    seen = after
                    # Clients that predate pruning would take the missing result for an empty one.
                    if _matches(request, status) and not status.is_pruned:
                        found.append(status)
                        size += status.ByteSize()
                has_looked = looked >= LOOKED_MAX and (may_end_hidden or seen == after)
                is_full = len(found) == wanted or size >= PAGE_BYTES or has_looked
                if is_full:
                    break
            # The next page is read before yielding to the event loop, so that a short list shows one consistent state.
            page = following(after, 1 if is_full else PAGE_TASKS)
            if page and not is_full:
                await budget.pause_if_spent()
            check_unchanged(self._server, auth)
        cursor = self._cursors.make(seen, after) if page else seen
        return TaskListResponse(tasks=found, more=bool(page), after=cursor)


async def visible_schedules(
    store: MvccStore, who: Identity, request: TaskSchedulesRequest
) -> tuple[list[TaskSchedule], bool]:
    """Return a page of schedules under the names that their users gave, and whether more follow."""
    found: list[TaskSchedule] = []
    after = request.after and stored_name(request.after, chr(sys.maxunicode))
    size = 0
    budget = store.budget()
    while page := list_schedules(store, after, PAGE_TASKS):
        after = page[-1].name
        for one in page:
            one.name = given_name(one.name)
            one.creator = ""
            is_wanted = request.name in ("", one.name) and request.owner in ("", one.owner)
            if is_wanted and refuse_queue(store.auth, who, one.task.queue) is None:
                if found and found[-1].name == one.name:  # a name is the cursor, so a page must have all namesakes
                    for each in (found[-1], one):
                        each.qualified_name = qualified(each.task.queue, each.name)
                elif size >= PAGE_BYTES:
                    return found, True
                found.append(one)
                size += one.ByteSize()
        await budget.pause_if_spent()
    return found, False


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
    low = index.inverted(request.until_ms * MILLISECOND + offset - 1) if request.until_ms else b""
    high = index.inverted(request.since_ms * MILLISECOND + offset - 1) if request.since_ms else END
    if request.after:
        if (cursor := _CURSOR.fullmatch(request.after)) is None:
            raise bad_request("`after` must come from the previous page of a list with the newest tasks first")
        low = max(low, bytes.fromhex(cursor[1]) + cursor[2].encode() + b"\0")
    return low, high


def _matches(request: TaskListRequest, status: TaskStatus, continued: bytes = b"") -> bool:
    task = status.task
    return (
        request.queue in ("", task.queue)
        and request.state in (0, status.state)
        and request.name in ("", task.name)
        and request.parent in ("", task.parent.id)
        and (task.is_workflow or not request.only_workflows)
        and (not request.text or contains(task, continued, request.text))
    )
