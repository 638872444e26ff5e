"""Measures the backlogs of queues while the leader is still indexing the tasks of an upgraded cluster.

Below the prefix `schema.TASK`, the rows that are read here by id have the form KIND ID, where KIND is one byte, such as
TASKS for a definition or ENDS for an outcome.
"""

from collections.abc import AsyncIterator
from typing import Final, NamedTuple, final

from kvstore.common.reserved import QUEUE_KEYS
from kvstore.pb.tasks_pb2 import FAILED
from kvstore.queues.state.tasks.ledger.index import TASK_BYTES
from kvstore.queues.state.tasks.ledger.state import DELIVERIES
from kvstore.queues.state.tasks.reads import ENDS, TASKS, UNSUCCESSFUL, queue_of, read_end
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.queues.state.tasks.tables.groups import GROUPS
from kvstore.queues.state.tasks.tables.journals import HEADS, read_head
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.walk import walk

# A task's definition, its outcome, the mark of a failure or cancellation, and the summary of a workflow's journal.
_KINDS_THAT_AFFECT_SIZE: Final = (TASKS, ENDS, UNSUCCESSFUL, HEADS)


class _CountedTask(NamedTuple):
    # The prefixes whose backlogs include the task.
    prefixes: list[bytes]
    size: int


@final
class UnindexedBacklogs:
    """Measures the backlogs of queues until all tasks are indexed. After that, apply counts them."""

    def __init__(self, replica: Replica, tasks: Tasks) -> None:
        self._replica = replica
        self._tasks = tasks
        self._backlogs: dict[bytes, int] = {}  # by prefix
        self._counted_tasks: dict[str, _CountedTask] = {}  # by id

    async def measure(self, prefixes: frozenset[bytes]) -> dict[bytes, int]:
        """Return the backlog of each prefix. Only the changed tasks are read, unless the prefixes are new."""
        # While `committed_rows` is a set, apply adds each row that it changes. None switches that recording off.
        task_rows = self._tasks.lifecycle.rows
        changed_rows = task_rows.committed_rows
        task_rows.committed_rows = set() if prefixes else None
        budget = self._replica.store.budget()

        if changed_rows is not None and prefixes == self._backlogs.keys():
            await self._recount_changed(changed_rows, budget)
        else:
            await self._count_all(prefixes, budget)
        return self._backlogs

    async def _recount_changed(self, changed_rows: set[bytes], budget: Budget) -> None:
        for row in changed_rows:
            kind = row[:1]
            if kind in _KINDS_THAT_AFFECT_SIZE:
                self._recount(row.removeprefix(kind).decode())
            await budget.pause_if_spent()

    async def _count_all(self, prefixes: frozenset[bytes], budget: Budget) -> None:
        self._backlogs = dict.fromkeys(prefixes, 0)
        self._counted_tasks = {}
        if prefixes:
            async for id_ in self._backlog_ids(budget):
                self._recount(id_)
                await budget.pause_if_spent()

    async def _backlog_ids(self, budget: Budget) -> AsyncIterator[str]:
        """Yield the ids in the order of a task's life cycle, so that a task that changes meanwhile is not missed."""
        for kind in (GROUPS, DELIVERIES, UNSUCCESSFUL):
            low = schema.TASK + kind
            async for rows in walk(self._replica.store.scan, low, schema.after(low), budget):
                for row, _ in rows:
                    yield row.removeprefix(low).decode()

    def _recount(self, id_: str) -> None:
        """Replace the size with which a task was last counted by its current size."""
        counted = self._counted_tasks.pop(id_, None)
        if counted is not None:
            for prefix in counted.prefixes:
                self._backlogs[prefix] -= counted.size

        rows = TaskRows(self._replica.store)
        queue = queue_of(rows, id_)
        if not queue or is_subscription(queue):
            return

        key = QUEUE_KEYS + queue.encode()
        prefixes = [prefix for prefix in self._backlogs if key.startswith(prefix)]
        size = _backlog_bytes(rows, id_) if prefixes else 0
        if size:
            self._counted_tasks[id_] = _CountedTask(prefixes, size)
            for prefix in prefixes:
                self._backlogs[prefix] += size


def _backlog_bytes(rows: TaskRows, id_: str) -> int:
    """Return the size of a task that is unfinished or dead-lettered, and 0 for any other."""
    outcome = read_end(rows, id_)
    if outcome is not None and outcome.state != FAILED:
        return 0
    size = len(rows.peek_large(TASKS + id_.encode())) + TASK_BYTES
    journal = read_head(rows, id_)  # only a workflow run has one
    return size if journal is None else size + journal.record_bytes + journal.signal_bytes
