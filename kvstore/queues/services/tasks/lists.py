"""The lists of tasks and of their names. What the caller may not see is left out.

A list has one of two orders:

    newest first   page_by_time.py reads the index of tasks. Only this order supports all filters.
    by id          page_by_id.py reads the tasks themselves. To avoid reading all, it gets only the `Candidates`:
                   some ids and some id prefixes, which together cover all tasks that can match.

If a task's id is already taken in another queue, the task is stored under a *qualified* id: "order-1" then becomes
"kvstore/id/QUEUE_HASH/order-1". The prefix "order-" must find both.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Callable
from functools import partial
from typing import Final, final

from kvstore.common.queues.task_rules import qualifier_of
from kvstore.common.reserved import QUALIFIED_ID
from kvstore.errors import CANNOT_USE, Code, KvError
from kvstore.pb.tasks_pb2 import (
    DONE,
    FAILED,
    TaskListRequest,
    TaskListResponse,
    TaskNamesResponse,
    TaskStatus,
)
from kvstore.queues.services.tasks.checks import bad_request
from kvstore.queues.services.tasks.listing.candidates import CandidateFinder, Candidates
from kvstore.queues.services.tasks.listing.cursors import Cursors
from kvstore.queues.services.tasks.listing.page import LISTED_MAX, ListQuery, Page, queue_permissions
from kvstore.queues.services.tasks.listing.page_by_id import IdScan
from kvstore.queues.services.tasks.listing.page_by_time import NewestFirstScan
from kvstore.queues.services.tasks.listing.search import SeriesHead, id_at, search
from kvstore.queues.services.tasks.text_filter import contains
from kvstore.queues.state.tasks.admission.permissions import refuse_reading_queue
from kvstore.queues.state.tasks.commands.indexing import has_index
from kvstore.queues.state.tasks.ledger import index
from kvstore.queues.state.tasks.reads import list_tasks, queue_of, read_options, read_status
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.rpc.server.base import Call
from kvstore.store.access import Auth
from kvstore.store.replica import Replica
from kvstore.store.services.permissions import check, check_unchanged
from kvstore.store.state.mvcc.store import MvccStore

LOOKED_MAX: Final = 20_000  # maximum number of tasks examined per request
SORTED_MAX: Final = 5000  # maximum number of ids that a list by id takes from the index and sorts
TEXT_LENGTH_MAX: Final = 1000  # characters of the text to search for
POLL_SECONDS: Final = 0.25
# How many times a request polls for the index to be complete. A small store is indexed within that time.
INDEX_POLLS: Final = 4

_FINISHED_STATES: Final = (DONE + index.PRUNABLE, DONE + index.SPARED, DONE, FAILED)  # as the index stores them
# The prefixes under which the index sorts finished tasks by name.
_FINISHED_BY_NAME: Final = [index.state_rows(state) + index.BY_NAME for state in _FINISHED_STATES]


@final
class Lists:
    def __init__(self, replica: Replica, auth: Auth, tasks: Tasks) -> None:
        self._replica = replica
        self._auth = auth
        self._tasks = tasks
        self._store = replica.store
        self._cursors = Cursors()

    async def tasks(self, call: Call, request: TaskListRequest) -> TaskListResponse:
        if len(request.text) > TEXT_LENGTH_MAX:
            raise bad_request(f"the text to search for can have at most {TEXT_LENGTH_MAX} characters")
        await self._replica.linearizable()
        auth = self._store.auth
        who = self._auth.identify(call)
        if request.queue:
            check(refuse_reading_queue(auth, who, request.queue))
        else:
            check(auth.refuse_stale(who))

        query = ListQuery(self._replica, self._tasks, call, request, who, examined_max=LOOKED_MAX)
        if _needs_index(request):
            response = await self._newest_first(query)
        else:
            response = await self._by_id(query)
        check_unchanged(self._replica, auth)  # if the permissions have changed meanwhile, the client must retry
        return response

    # From the index

    async def _newest_first(self, query: ListQuery) -> TaskListResponse:
        check(self._store.auth.refuse_stale(query.who))  # an outdated identity must get an error, not an empty list
        may_read = queue_permissions(self._store.auth, query.who)
        await self._wait_for_index()
        scan = NewestFirstScan(query, matches=partial(_matches, query.request))
        return await scan.run(partial(read_status, self._store), may_read)

    async def names(self, call: Call) -> TaskNamesResponse:
        """List the names of finished tasks. The index has only their hashes, so one task is read for each name."""
        await self._replica.linearizable()
        auth = self._store.auth
        budget = self._store.budget()
        who = self._auth.identify(call)
        check(auth.refuse_stale(who))
        may_read = queue_permissions(auth, who)
        await self._wait_for_index()

        names = set[str]()
        async with search(self._replica, self._tasks) as task_index:
            for prefix in _FINISHED_BY_NAME:
                for newest in task_index.stored_series(prefix):  # one task for each name and queue
                    name = self._visible_name(newest, may_read)
                    if name is not None:
                        names.add(name)
                    if len(names) > LISTED_MAX or call.cancelled:
                        break  # each remaining prefix then stops after its first task
                    await budget.pause_if_spent()
        check_unchanged(self._replica, auth)
        return TaskNamesResponse(names=sorted(names)[:LISTED_MAX], more=len(names) > LISTED_MAX)

    def _visible_name(self, head: SeriesHead, may_read: Callable[[str], bool]) -> str | None:
        """Return the name of a task in the index, or None if the task is hidden, is a message, or has been deleted."""
        if not may_read(head.queue) or is_subscription(head.queue):
            return None
        rows = TaskRows(self._store)
        id_ = id_at(head.position)
        still_exists = queue_of(rows, id_) == head.queue
        return read_options(rows, id_).name if still_exists else None

    async def _wait_for_index(self) -> None:
        """Wait briefly until the index is built. Raises KvError."""
        for _ in range(INDEX_POLLS):
            if has_index(self._tasks.ledger.totals, self._store.feature_level):
                return
            await asyncio.sleep(POLL_SECONDS)
        raise _no_index_error("the cluster is still indexing the tasks from before its upgrade")

    # In id order

    async def _by_id(self, query: ListQuery) -> TaskListResponse:
        scan = IdScan(query, self._cursors, matches=partial(_matches, query.request))
        candidates = await CandidateFinder(query, ids_max=SORTED_MAX).find()
        reader = _CandidateReader(self._store, query.request, candidates)
        return await scan.run(reader.read)


@final
class _CandidateReader:
    """Reads the candidates of one request from the store, in id order."""

    def __init__(self, store: MvccStore, request: TaskListRequest, candidates: Candidates) -> None:
        self._store = store
        self._state = request.state
        self._candidates = candidates

    def read(self, after: str, count: int) -> list[TaskStatus]:
        """Return the next batch of candidates after the id `after`. An empty batch means that there are no more."""
        by_prefix = self._read_prefixes(after, count)
        by_id = self._read_ids(after, count)
        return _merge_by_id(by_prefix, by_id)

    def _read_prefixes(self, after: str, count: int) -> list[TaskStatus]:
        """Return a batch from the first prefix that has tasks left. The prefixes are sorted."""
        for prefix in self._candidates.prefixes:
            is_exhausted = prefix < after[: len(prefix)]  # the list is past all ids with this prefix
            if is_exhausted:
                continue
            batch = list_tasks(self._store, after, count, prefix, self._state)
            if batch:
                return batch
        return []

    def _read_ids(self, after: str, count: int) -> list[TaskStatus]:
        ids = self._candidates.ids
        page = Page(count)
        for id_index in range(bisect_right(ids, after), len(ids)):
            status = read_status(self._store, ids[id_index])
            if status is not None:
                page.add(status)
            if page.is_full:
                break
        return page.tasks


def _needs_index(request: TaskListRequest) -> bool:
    """Whether the request asks for the newest tasks first, or has a filter that only such a list supports."""
    filters = (request.name, request.parent, request.only_workflows, request.since_ms, request.until_ms, request.text)
    return any((request.newest_first, request.key, request.only_astray, *filters))


def _merge_by_id(first: list[TaskStatus], second: list[TaskStatus]) -> list[TaskStatus]:
    """Merge batches from two sources in id order, up to the lower of their last ids.

    For example, [a, c] and [b, e] give [a, b, c]. The task e has to wait, since the first source may continue with d.
    """
    last_ids = [batch[-1].task.id for batch in (first, second) if batch]
    end = min(last_ids, default="")
    by_id = {status.task.id: status for status in first + second}
    return [by_id[id_] for id_ in sorted(by_id) if id_ <= end]


def _no_index_error(reason: str) -> KvError:
    return KvError(Code.FAILED_PRECONDITION, f"{CANNOT_USE}lists of the newest tasks yet: {reason}")


def _has_prefix(id_: str, prefix: str) -> bool:
    """Compare the prefix with the id that was submitted, or with the stored id if the prefix names that form."""
    if prefix.startswith(QUALIFIED_ID):
        return id_.startswith(prefix)
    return id_.startswith(qualifier_of(id_) + prefix)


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
    if request.prefix and not _has_prefix(task.id, request.prefix):
        return False
    if request.only_workflows and not task.is_workflow:
        return False
    if request.key not in ("", task.key) or (request.only_astray and not status.is_astray):
        return False
    return not request.text or contains(task, restart_payload, request.text)
