"""Tasks with the same ordering key (`Delivery.order`) run one at a time, in order of arrival.

They form a line (lines.py). If `a`, `b` and `c` arrive with one key, only `a` is enqueued. `a.next` names `b`, `b.next`
names `c`, and the key's row names `c` as the last. `b` and `c` are *behind* until their predecessors have finished.
"""

from kvstore.pb.tasks_pb2 import Delivery
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.ledger.lines import link
from kvstore.queues.state.tasks.ledger.state import LAST_OF_ORDERING_KEY


def enqueue_in_order(ledger: Ledger, delivery: Delivery, now: int) -> None:
    """Enqueue the task once all earlier tasks with the same ordering key have finished."""
    last_task_id = ledger.rows.get(LAST_OF_ORDERING_KEY + delivery.order)
    ledger.rows.put(LAST_OF_ORDERING_KEY + delivery.order, delivery.task_id.encode())
    if last_task_id is None:
        ledger.enqueue(delivery, now)
        return

    link(ledger, last_task_id.decode(), delivery.task_id)
    ledger.mark_edited(delivery.queue).row.behind += 1
    delivery.is_behind = True
    ledger.write(delivery)


def pass_to_successor(ledger: Ledger, finished: Delivery) -> Delivery | None:
    """Return the successor of a finished task with an ordering key. The caller enqueues or withdraws it."""
    if not finished.next:
        ledger.rows.put(LAST_OF_ORDERING_KEY + finished.order, None)
        return None
    successor = ledger.read(ledger.rows, finished.next)
    assert successor is not None, f"the next task has no delivery: {finished.next}"
    return successor
