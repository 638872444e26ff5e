"""Finds the oldest finished tasks of the queues that retention has chosen, and proposes to prune them.

A limit of finished tasks takes results, and a full store does not (state/tasks/commands/deletion.py). Below
levels.NO_EVICTION, apply knows only the first way, so a full store then skips the tasks that somebody can miss.

An id that stays taken costs about 400 bytes. A task that would free less than 300 bytes is not pruned.
"""

from collections.abc import AsyncIterator, Sequence
from typing import Final, final

import structlog

from kvstore.common import levels
from kvstore.pb.tasks_pb2 import CANCELLED, DONE, TaskCommand, TasksPrune
from kvstore.queues.space.retention import TASK_AGE_MS_MIN
from kvstore.queues.space.task_cuts import QueueUsage
from kvstore.queues.state.tasks.commands.deletion import PRUNED_BYTES_MAX, can_be_missed, may_prune
from kvstore.queues.state.tasks.ledger import index
from kvstore.queues.state.tasks.reads import read_end
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.timer_rows import MILLISECOND
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.walk import walk

log = structlog.get_logger(__name__)

TASKS_MAX: Final = 250  # maximum number of tasks per proposal
# The maximum total size of the tasks in one proposal. It is well below PRUNED_BYTES_MAX, beyond which the state machine
# would skip some of the tasks.
BYTES_MAX: Final = PRUNED_BYTES_MAX // 4
LOG_SECONDS: Final = 60.0

# States of the index, in the order of their pruning. A cancelled task may still be retried, so it goes last.
_FOR_LIMITS: Final = (DONE + index.SPARED, DONE + index.PRUNABLE, CANCELLED + index.SPARED, CANCELLED + index.PRUNABLE)
_FOR_SPACE: Final = (DONE + index.PRUNABLE, CANCELLED + index.PRUNABLE)


@final
class TaskPruner:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._log_at = 0.0

    async def enforce_limits(self, bytes_to_free_by_queue: dict[str, int]) -> bool:
        """Prune each queue's oldest tasks with their results. Returns whether any was old enough. Raises KvError."""
        has_pruned = False
        budget = self._replica.store.budget()
        for queue, needed in bytes_to_free_by_queue.items():
            has_pruned |= await self._prune_queue(queue, needed, keeps_results=False) > 0
            await budget.pause_if_spent()
        return has_pruned

    async def make_room(self, queues: Sequence[QueueUsage], needed: int) -> bool:
        """Free up to `needed` bytes, from the largest queues first. Returns whether it pruned any. Raises KvError."""
        freed = 0
        budget = self._replica.store.budget()
        for queue in sorted(queues, key=lambda queue: queue.prunable_bytes, reverse=True):
            if freed >= needed:
                break
            freed += await self._prune_queue(queue.name, needed - freed, keeps_results=True)
            await budget.pause_if_spent()
        return freed > 0

    async def _prune_queue(self, queue: str, needed: int, *, keeps_results: bool) -> int:
        """Prune the queue's oldest tasks until about `needed` bytes are free, and return their size."""
        store = self._replica.store
        cutoff_time = self._replica.log_time() - TASK_AGE_MS_MIN * MILLISECOND
        budget = store.budget()
        freed = 0
        for state in _FOR_SPACE if keeps_results else _FOR_LIMITS:
            async for ids in _oldest_ids(store, queue, state, cutoff_time, budget):
                sizes = await _select(store, ids, needed - freed, cutoff_time, budget, keeps_results=keeps_results)
                for batch in _batches(sizes):
                    command = TaskCommand(prune=TasksPrune(ids=batch, keeps_results=keeps_results))
                    await self._replica.propose_one(Op.TASK, command.SerializeToString())
                    self._log_pruning(queue, keeps_results)
                freed += sum(sizes.values())
                if freed >= needed:
                    return freed
        return freed

    def _log_pruning(self, queue: str, keeps_results: bool) -> None:
        if self._replica.now() >= self._log_at:
            self._log_at = self._replica.now() + LOG_SECONDS
            log.info("pruned finished tasks", queue=queue, cause="a full store" if keeps_results else "their limit")


async def _oldest_ids(
    store: MvccStore, queue: str, state: int, cutoff_time: int, budget: Budget
) -> AsyncIterator[list[str]]:
    """Yield pages of the ids of the tasks in this state of the index up to `cutoff_time`, oldest first.

    A row of the index of tasks is PREFIX TIME ID. The time is inverted, so the scan runs backwards.
    """
    prefix = schema.TASK + index.series(state, index.ALL, queue)
    newest_row = prefix + index.inverted(cutoff_time)
    id_offset = len(prefix) + index.TIME.size
    async for rows in walk(store.scan_back, newest_row, schema.after(prefix), budget, TASKS_MAX):
        yield [row[id_offset:].decode() for row, _ in rows]


async def _select(
    store: MvccStore, ids: list[str], needed: int, cutoff_time: int, budget: Budget, *, keeps_results: bool
) -> dict[str, int]:
    """Return the sizes, by id, of the first prunable tasks that together have `needed` bytes.

    A size includes a result that stays. If too little is freed therefore, the next round goes on.
    """
    skips_missed = keeps_results and store.feature_level < levels.NO_EVICTION
    sizes: dict[str, int] = {}
    for id_ in ids:
        if needed <= 0:
            break
        await budget.pause_if_spent()
        rows = TaskRows(store)
        outcome = read_end(rows, id_)  # None if the task has been deleted or retried since the index was read
        if outcome is None or outcome.time > cutoff_time or (skips_missed and can_be_missed(outcome)):
            continue
        if may_prune(rows, id_, outcome):
            sizes[id_] = outcome.prunable_bytes
            needed -= outcome.prunable_bytes
    return sizes


def _batches(sizes: dict[str, int]) -> list[list[str]]:
    """Divide the tasks, whose sizes are given by id, into batches of about BYTES_MAX."""
    batches: list[list[str]] = []
    room = 0  # the bytes that still fit into the last batch
    for id_, size in sizes.items():
        if size > room:
            batches.append([])
            room = BYTES_MAX
        batches[-1].append(id_)
        room -= size
    return batches
