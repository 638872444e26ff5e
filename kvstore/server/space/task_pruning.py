"""Finds the oldest finished tasks of the queues that retention has chosen, and proposes to prune them.

An id that stays taken costs about 400 bytes. A task that would free less than 300 bytes is not pruned.
"""

from collections.abc import AsyncIterator
from typing import Final, final

import structlog

from kvstore.mvcc import schema
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.walk import walk
from kvstore.pb.tasks_pb2 import CANCELLED, DONE, TaskCommand
from kvstore.server.replica import Replica
from kvstore.server.space.retention import TASK_AGE_MS_MIN
from kvstore.state.command import Op
from kvstore.state.tasks.commands.deletion import PRUNED_BYTES_MAX, may_prune
from kvstore.state.tasks.ledger import index
from kvstore.state.tasks.reads import read_end
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.timer_rows import MILLISECOND

log = structlog.get_logger(__name__)

TASKS_MAX: Final = 250  # maximum number of tasks per proposal
# The maximum total size of the tasks in one proposal. It is well below PRUNED_BYTES_MAX, beyond which the state machine
# would skip some of the tasks.
BYTES_MAX: Final = PRUNED_BYTES_MAX // 4
LOG_SECONDS: Final = 60.0


@final
class TaskPruner:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._log_at = 0.0

    async def prune(self, bytes_to_free_by_queue: dict[str, int]) -> bool:
        """Prune the oldest tasks of each queue. Returns whether any task was old enough. Raises KvError."""
        has_pruned = False
        budget = self._replica.store.budget()
        for queue, needed in bytes_to_free_by_queue.items():
            freed = await self._prune_queue(queue, needed)
            if freed > 0:
                has_pruned = True
                self._log_pruning(queue, freed)
            await budget.pause_if_spent()
        return has_pruned

    def _log_pruning(self, queue: str, freed: int) -> None:
        if self._replica.now() >= self._log_at:
            self._log_at = self._replica.now() + LOG_SECONDS
            log.info("pruned finished tasks, for their limit or for a nearly full store", queue=queue, bytes=freed)

    async def _prune_queue(self, queue: str, needed: int) -> int:
        # A cancelled task may still be retried, so cancelled tasks are pruned only after the successful ones.
        freed = await self._prune_oldest(queue, DONE, needed)
        freed += await self._prune_oldest(queue, CANCELLED, needed - freed)
        return freed

    async def _prune_oldest(self, queue: str, state: int, needed: int) -> int:
        """Prune the queue's oldest tasks in this state until `needed` bytes are free. Returns the bytes freed."""
        store = self._replica.store
        cutoff_time = self._replica.log_time() - TASK_AGE_MS_MIN * MILLISECOND
        budget = store.budget()
        freed = 0
        async for ids in _oldest_ids(store, queue, state, cutoff_time, budget):
            sizes = await _select(store, ids, needed - freed, cutoff_time, budget)
            for command in _commands(sizes):
                await self._replica.propose_one(Op.TASK, command.SerializeToString())
            freed += sum(sizes.values())
            if freed >= needed:
                break
        return freed


async def _oldest_ids(
    store: MvccStore, queue: str, state: int, cutoff_time: int, budget: Budget
) -> AsyncIterator[list[str]]:
    """Yield pages of the ids of the tasks that reached this state by `cutoff_time`, oldest first.

    A row of the index of tasks is PREFIX TIME ID. The time is inverted, so the scan runs backwards.
    """
    prunable_state = state + index.PRUNABLE  # the index lists the tasks that may be pruned under states of their own
    prefix = schema.TASK + index.series(prunable_state, index.ALL, queue)
    newest_row = prefix + index.inverted(cutoff_time)
    id_offset = len(prefix) + index.TIME.size
    async for rows in walk(store.scan_back, newest_row, schema.after(prefix), budget, TASKS_MAX):
        yield [row[id_offset:].decode() for row, _ in rows]


async def _select(store: MvccStore, ids: list[str], needed: int, cutoff_time: int, budget: Budget) -> dict[str, int]:
    """Return the sizes, by id, of the first prunable tasks that together free `needed` bytes."""
    sizes: dict[str, int] = {}
    for id_ in ids:
        if needed <= 0:
            break
        size = _prunable_bytes(TaskRows(store), id_, cutoff_time)
        if size is not None:
            sizes[id_] = size
            needed -= size
        await budget.pause_if_spent()
    return sizes


def _prunable_bytes(rows: TaskRows, id_: str, cutoff_time: int) -> int | None:
    """Return the bytes that pruning a task would free, or None if it may not be pruned."""
    task_end = read_end(rows, id_)
    if task_end is None or task_end.time > cutoff_time:
        return None  # the task has been deleted or retried since the index was read
    return task_end.prunable_bytes if may_prune(rows, id_, task_end) else None


def _commands(sizes: dict[str, int]) -> list[TaskCommand]:
    """Divide the tasks, whose sizes are given by id, into commands that each prune about BYTES_MAX."""
    commands: list[TaskCommand] = []
    room = 0  # the bytes that still fit into the last command
    for id_, size in sizes.items():
        if size > room:
            commands.append(TaskCommand())
            room = BYTES_MAX
        commands[-1].prune.ids.append(id_)
        room -= size
    return commands
