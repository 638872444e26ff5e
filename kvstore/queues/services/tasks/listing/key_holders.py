"""Finds the *holders* of a key: the started and unfinished tasks that count for its limit.

A key stores only their number. So the queue's tasks are searched, until that many are found.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from kvstore.pb.tasks_pb2 import DELAYED, FAILED, RUNNING, WAITING, LedgerKey, Task, TaskStatus
from kvstore.queues.services.tasks.listing.search import END, id_at, search
from kvstore.queues.state.tasks.ledger import index
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.ledger.keys import key_row
from kvstore.queues.state.tasks.reads import read_unsuccessful_end
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.rpc.server.base import Call
from kvstore.store.replica import Replica

NAMED_MAX: Final = 10
EXAMINED_MAX: Final = 100_000


async def add_key_holders(replica: Replica, tasks: Tasks, call: Call, status: TaskStatus) -> None:
    """Set `key_holders` and `key_holder_count` of a task that waits for its key."""
    task = status.task
    key = LedgerKey.FromString(TaskRows(replica.store).get_large(key_row(task.queue, task.key)) or b"")
    holders: set[str] = set()
    examined = 0
    async with aclosing(_candidates(replica, tasks, task.queue, key)) as candidates:
        async for id_ in candidates:
            if _holds_key_of(TaskRows(replica.store), id_, task):
                holders.add(id_)
            examined += 1
            has_enough = len(holders) >= min(key.started, NAMED_MAX)
            if has_enough or examined == EXAMINED_MAX or call.cancelled:
                break
    status.key_holder_count = key.started
    status.key_holders.extend(sorted(holders))


async def _candidates(replica: Replica, tasks: Tasks, queue: str, key: LedgerKey) -> AsyncGenerator[str]:
    """Yield the ids of the tasks that may hold the key. The queue's backlog comes last, since it rarely has one."""
    for turn in key.turns:
        if turn.started.first:
            yield turn.started.first
    for state in (RUNNING, DELAYED, FAILED, WAITING):
        async with search(replica, tasks, queue, state) as task_index:
            async for position in task_index.newest_first(index.ALL, b"", END, may_read=lambda _queue: True):
                yield id_at(position)


def _holds_key_of(rows: TaskRows, id_: str, waiting: Task) -> bool:
    delivery = Ledger.read(rows, id_)
    if delivery is None:
        outcome = read_unsuccessful_end(rows, id_)
        if outcome is None:
            return False
        delivery = outcome.astray  # empty unless the task is a run that is astray
    return delivery.counts_for_key and (delivery.queue, delivery.key) == (waiting.queue, waiting.key)
