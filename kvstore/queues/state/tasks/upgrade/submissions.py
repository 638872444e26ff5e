"""Creates the tasks of a submission below levels.TRANSACTIONS."""

from collections.abc import Sequence

from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.state.tasks.lifecycle import Lifecycle


def create_each(lifecycle: Lifecycle, submitted: Sequence[Task], candidates: Sequence[Task], now: int) -> list[str]:
    """Try each candidate, even if an earlier one has its unique key. Returns an id for each task of `submitted`."""
    created_ids = lifecycle.create_all(candidates, now)
    if len(candidates) == len(submitted):
        return created_ids
    stand_ins = {task.id: id_ for task, id_ in zip(candidates, created_ids, strict=True)}
    return [stand_ins.get(task.id, task.id) for task in submitted]
