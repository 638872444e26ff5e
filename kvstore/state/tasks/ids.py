"""Keeps the task ids of different queues apart.

All task ids share one namespace, but permissions are by queue, so taking an id must not affect another queue's tasks.
If a task's id is taken by a task of another queue, it is created under a qualified id, which no client may choose.
"""

from collections.abc import Sequence

from kvstore.common.task_rules import qualified
from kvstore.pb.tasks_pb2 import Task
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.rows import TaskRows


def id_in_queue(rows: TaskRows, queue: str, id_: str) -> str:
    """Return the id that the task has or will get in this queue: `id_`, or a qualified id if `id_` is taken."""
    other = qualified(queue, id_)
    if queue_of(rows, other) == queue:  # the task keeps its qualified id even if the plain id is free again
        return other
    return id_ if queue_of(rows, id_) in (None, queue) else other


def isolate(rows: TaskRows, tasks: Sequence[Task]) -> None:
    """Replace the ids of a request's tasks by `id_in_queue`, including the references in `then`."""
    last_tasks = {task.id: task for task in tasks if task.waits_for}
    for task in tasks:
        task.id = id_in_queue(rows, task.queue, task.id)
    for task in tasks:
        if task.then in last_tasks:
            task.then = last_tasks[task.then].id
