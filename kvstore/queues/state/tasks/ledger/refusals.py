"""Tasks that some workers have refused, and that wait for one of the *untried* others. From levels.OTHER_WORKERS on.

Such tasks wait in a line (lines.py) beside their queue, where they hold up no other task. A worker walks along that
line as it gets free slots. It takes the tasks that it has not refused, and passes each of the others only once.
A worker has a *cursor* for as long as tasks lie ahead of it:

    O WORKER QUEUE -> ID      the last task that the worker has passed, or nothing at the front of the line

When a worker leaves, a *sweep* walks along the line in the same way, to find the tasks that have nobody to wait for.
"""

from typing import Final

from kvstore.pb.tasks_pb2 import Delivery, TaskRefusal
from kvstore.queues.state.tasks.ledger.deliveries import NO_WORKER
from kvstore.queues.state.tasks.ledger.lines import find_in_line, join_line, leave_line
from kvstore.queues.state.tasks.ledger.queue_state import Queue, Worker
from kvstore.queues.state.tasks.ledger.state import LedgerState

REFUSALS_MAX: Final = 1000  # a task is offered to at most this many workers, since it stores their ids
SWEEP: Final = NO_WORKER  # owns the sweep's cursor
_FRONT: Final = ""


def refusers(delivery: Delivery) -> set[int]:
    return {*delivery.task.refused_by, *delivery.task.unfit_for}


def untried_workers(ledger: LedgerState, delivery: Delivery) -> list[Worker]:
    tried = refusers(delivery)
    if len(tried) >= REFUSALS_MAX:
        return []
    name = delivery.queue
    return [worker for worker in ledger.workers.values() if name in worker.queues and worker.id not in tried]


def has_untried_workers(ledger: LedgerState, delivery: Delivery) -> bool:
    """Whether there is an untried worker besides the task's present one. This visits only those that have tried."""
    tried = refusers(delivery)
    if delivery.holder != NO_WORKER:
        tried.add(delivery.holder)
    queue = ledger.queues.get(delivery.queue)
    if queue is None or len(tried) >= REFUSALS_MAX:
        return False
    remaining = [id_ for id_ in tried if id_ in ledger.workers and queue.name in ledger.workers[id_].queues]
    return queue.worker_count > len(remaining)


def find_awaiting(ledger: LedgerState, refusal: TaskRefusal, worker_id: int) -> Delivery | None:
    """Return the task if it is still in the line after this refusal, and the worker is one of its untried ones."""
    delivery = ledger.find(refusal.id)
    worker = ledger.workers.get(worker_id)
    if delivery is None or worker is None or not delivery.is_refused or delivery.number != refusal.token:
        return None
    return delivery if delivery.queue in worker.queues and worker_id not in refusers(delivery) else None


def add_refused(ledger: LedgerState, queue: Queue, delivery: Delivery, untried: list[Worker]) -> None:
    """Put a task at the end of the line. The caller stores `delivery`."""
    line = queue.row.refused_line
    for worker in untried:
        if worker.id not in queue.cursors:
            ledger.set_cursor(queue, worker.id, line.last)
    join_line(ledger, line, delivery, behind_id="")
    delivery.is_refused = True
    queue.row.refused += 1


def remove_refused(ledger: LedgerState, queue: Queue, delivery: Delivery) -> None:
    line = queue.row.refused_line
    task_id = delivery.task_id
    predecessor_id = _FRONT if task_id == line.first else delivery.previous
    leave_line(ledger, line, delivery)
    delivery.is_refused = False
    queue.row.refused -= 1

    last_id = line.last
    for owner, passed_id in list(queue.cursors.items()):
        if passed_id == task_id:
            move_cursor(ledger, queue, owner, predecessor_id)
        elif passed_id == last_id:
            ledger.set_cursor(queue, owner, None)


def next_refused(ledger: LedgerState, queue: Queue, owner: int) -> Delivery:
    """Return the task that follows a cursor."""
    passed_id = queue.cursors[owner]
    task_id = queue.row.refused_line.first if passed_id == _FRONT else find_in_line(ledger, passed_id).next
    return find_in_line(ledger, task_id)


def move_cursor(ledger: LedgerState, queue: Queue, owner: int, passed_id: str) -> None:
    is_at_end = passed_id == queue.row.refused_line.last
    ledger.set_cursor(queue, owner, None if is_at_end else passed_id)


def change_queues(ledger: LedgerState, worker: Worker, names: tuple[str, ...]) -> None:
    """Update the cursors for a worker that is about to serve these queues instead of its present ones."""
    new_names = set(names)
    for name in sorted(new_names.symmetric_difference(worker.queues)):
        queue = ledger.queues.get(name)
        if queue is None or not queue.row.refused:
            continue
        if name in new_names:
            ledger.set_cursor(queue, worker.id, _FRONT)
        elif worker.id in queue.cursors:  # otherwise no task has been waiting for it
            ledger.set_cursor(queue, worker.id, None)
            ledger.set_cursor(queue, SWEEP, _FRONT)
