"""Finds the oldest finished tasks of the queues that retention has chosen, and proposes to prune them."""

from typing import Final, final

import structlog

from kvstore.mvcc import schema
from kvstore.mvcc.walk import walk
from kvstore.pb.tasks_pb2 import CANCELLED, DONE, TaskCommand
from kvstore.server.replica import Replica
from kvstore.server.space.old_levels import delete_oldest_tasks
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

    async def prune(self, task_bytes: dict[str, int]) -> bool:
        """Free up to these bytes in each queue. Returns whether any task was old enough. Raises KvError."""
        has_pruned = False
        budget = self._replica.store.budget()
        for queue, needed in task_bytes.items():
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
        if self._replica.store.feature_level < schema.LEVEL_TASK_INDEX:
            return await delete_oldest_tasks(self._replica, needed)
        # A cancelled task may still be retried, so cancelled tasks are pruned only after the successful ones.
        freed = await self._prune_oldest(queue, DONE, needed)
        freed += await self._prune_oldest(queue, CANCELLED, needed - freed)
        return freed

    async def _prune_oldest(self, queue: str, state: int, needed: int) -> int:
        """Prune the queue's oldest tasks in this state until `needed` bytes are free. Returns the bytes freed."""
        store = self._replica.store
        finished_by = self._replica.log_time() - TASK_AGE_MS_MIN * MILLISECOND
        # A row of the index of tasks is PREFIX ~TIME ID, with one prefix for each queue and state. The time is
        # inverted, so the oldest task comes last and the scan runs backwards.
        row_prefix = schema.TASK + index.series(state + index.PRUNABLE, index.ALL, queue)
        low = row_prefix + index.inverted(finished_by)
        id_offset = len(row_prefix) + index.TIME.size
        budget = store.budget()

        freed = 0
        async for rows in walk(store.scan_back, low, schema.after(row_prefix), budget, TASKS_MAX):
            sizes: dict[str, int] = {}  # the tasks to prune, by id
            for row, _ in rows:
                if freed >= needed:
                    break
                id_ = row[id_offset:].decode()
                outcome = read_end(TaskRows(store), id_)
                if outcome is not None and outcome.time <= finished_by and may_prune(TaskRows(store), id_, outcome):
                    sizes[id_] = outcome.prunable_bytes
                    freed += outcome.prunable_bytes
                await budget.pause_if_spent()

            for command in _commands(sizes):
                await self._replica.propose_one(Op.TASK, command.SerializeToString())
            if freed >= needed:
                break
        return freed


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
