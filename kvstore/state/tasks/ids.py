"""Keeps the task ids of different queues apart.

All task ids share one namespace, but permissions are by queue, so taking an id must not affect another queue's tasks.
If a task's id is taken by a task of another queue, it is created under a qualified id, which no client may choose.
"""

from kvstore.common.task_rules import qualified
from kvstore.common.transactions import all_ops, signals_in, txn_of
from kvstore.pb.tasks_pb2 import TaskCompleteRequest, TaskSubmitRequest
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.rows import TaskRows


def id_in_queue(rows: TaskRows, queue: str, id_: str) -> str:
    """Return the id that the task has or will get in this queue: `id_`, or a qualified id if `id_` is taken."""
    other = qualified(queue, id_)
    if queue_of(rows, other) == queue:  # the task keeps its qualified id even if the plain id is free again
        return other
    return id_ if queue_of(rows, id_) in (None, queue) else other


def isolate(rows: TaskRows, request: TaskSubmitRequest | TaskCompleteRequest) -> None:
    """Replace the ids of a request's tasks by `id_in_queue`, including the references in `then` and in signals."""
    tasks = request.tasks[:]
    by_old_id = {task.id: task for task in tasks}
    for task in tasks:
        task.id = id_in_queue(rows, task.queue, task.id)
    for task in tasks:
        if task.then in by_old_id and by_old_id[task.then].waits_for:
            task.then = by_old_id[task.then].id
    for signal in signals_in(all_ops(txn_of(request))) if tasks else ():
        signal.id = by_old_id.get(signal.id, signal).id
