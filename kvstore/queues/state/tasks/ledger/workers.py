"""Adding workers to the ledger, and removing them.

A worker declares the queues from which it takes tasks, and its capacity: how many tasks it runs at once. With a
capacity of 0, it keeps the tasks that it has, but gets no more. A LedgerHolder is a worker's stored row.
"""

from collections.abc import Iterable

from kvstore.pb.tasks_pb2 import Delivery, LedgerHolder
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.ledger.deliveries import run_deadline
from kvstore.queues.state.tasks.ledger.queue_state import Worker
from kvstore.queues.state.tasks.ledger.refusals import change_queues


def register_worker(
    ledger: Ledger, id_: int, queues: Iterable[str], capacity: int, stream: int = 0, user: str = ""
) -> None:
    """Register a worker, or update its queues and capacity.

    `stream` identifies the worker's connection. `user` becomes the worker's owner, unless it already has one.
    """
    worker = ledger.workers.get(id_)
    if worker is None:
        # Workers take turns by the number of their last assignment, so a fresh number puts this one at the back. The
        # Worker keeps `last` itself, and so the new row below need not have it.
        worker = Worker(id_, LedgerHolder(last=ledger.next_number()))
        ledger.workers[id_] = worker
    _count_in_queues(ledger, worker, -1)

    old_row = worker.row
    if stream != old_row.stream:
        worker.token_before_stream = worker.last_token
    worker.row = LedgerHolder(
        queues=queues,
        capacity=capacity,
        stream=stream,
        user=old_row.user or user,
        reports_starts=old_row.reports_starts,
    )
    names = tuple(worker.row.queues)
    change_queues(ledger, worker, names)
    worker.queues = names
    worker.capacity = capacity
    _count_in_queues(ledger, worker, 1)
    ledger.mark_freed(worker)  # so that it is offered waiting tasks at the end of the request


def remove_worker(ledger: Ledger, id_: int) -> list[Delivery]:
    """Remove a worker. Unassigns and returns the tasks that it was running."""
    worker = ledger.workers[id_]
    deliveries = [ledger.unassign(token) for token in sorted(worker.attempts)]
    _count_in_queues(ledger, worker, -1)
    change_queues(ledger, worker, ())
    del ledger.workers[id_]
    ledger.freed_workers.pop(id_, None)
    ledger.dirty_workers.add(id_)  # so that its row is deleted
    return deliveries


def _count_in_queues(ledger: Ledger, worker: Worker, change: int) -> None:
    for name in worker.queues:
        queue = ledger.mark_edited(name)
        queue.worker_count += change


def record_start(ledger: Ledger, token: int, now: int) -> None:
    """Note that the worker has started an assigned task, and start the task's run timeout."""
    delivery = ledger.running.get(token)
    if delivery is not None and delivery.awaits_start:
        delivery.awaits_start = False
        delivery.due_time = run_deadline(delivery, now)  # when the attempt times out
        ledger.write(delivery)
