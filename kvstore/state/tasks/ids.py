"""Task ids are one namespace, but permissions are by queue. So an id must not give one queue power over another.

A task whose id is taken by a task of another queue is created under a qualified id, which no client may choose.
"""

from collections.abc import Sequence

from kvstore.common.task_rules import qualified
from kvstore.pb.tasks_pb2 import Task
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.rows import TaskRows


def id_in_queue(rows: TaskRows, queue: str, id_: str) -> str:
    """Return the id under which this queue has the task, or will create it."""
    other = qualified(queue, id_)
    if queue_of(rows, other) == queue:  # the task that had taken the id may be gone by now
        return other
    return id_ if queue_of(rows, id_) in (None, queue) else other


def isolate(rows: TaskRows, tasks: Sequence[Task]) -> None:
    """Give the tasks of one request the ids that they have in their queues, also in `then`."""
    last_tasks = {task.id: task for task in tasks if task.waits_for}
    for task in tasks:
        task.id = id_in_queue(rows, task.queue, task.id)
    for task in tasks:
        if task.then in last_tasks:
            task.then = last_tasks[task.then].id
