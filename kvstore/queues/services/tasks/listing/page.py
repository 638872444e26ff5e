"""What both orders of a list of tasks have in common: the query, and the page that it fills."""

from collections.abc import Callable
from functools import cache
from typing import Final, NamedTuple, final

from kvstore.auth.table import AuthTable, Identity
from kvstore.pb.tasks_pb2 import (
    TaskListRequest,
    TaskStatus,
)
from kvstore.queues.state.tasks.admission.permissions import refuse_reading_queue, refuse_reading_task
from kvstore.queues.state.tasks.reads import PAGE_BYTES
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.rpc.server.base import Call
from kvstore.store.replica import Replica

LISTED_DEFAULT: Final = 100  # tasks per response if the request has no limit
LISTED_MAX: Final = 1000  # maximum number of tasks or names per response


class ListQuery(NamedTuple):
    """One call of Tasks.List."""

    replica: Replica
    tasks: Tasks
    call: Call
    request: TaskListRequest
    who: Identity
    examined_max: int  # a page ends after this many tasks, even if none of them has passed the filters

    @property
    def limit(self) -> int:
        return min(self.request.limit or LISTED_DEFAULT, LISTED_MAX)

    def may_see(self, status: TaskStatus) -> bool:
        store = self.replica.store
        return not store.auth.enabled or refuse_reading_task(store.auth, self.who, status.task, store) is None


def queue_permissions(auth: AuthTable, who: Identity) -> Callable[[str], bool]:
    """Return a cached test of whether the user may read a queue."""
    return cache(lambda queue: refuse_reading_queue(auth, who, queue) is None)


@final
class Page:
    """The tasks of one response, which is limited in both their number and their size."""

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
