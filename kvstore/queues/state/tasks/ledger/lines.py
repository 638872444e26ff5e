"""Lines: the linked lists in which the tasks of one key wait, so that only one of them is in their queue.

A task's Delivery names its successor in `next`. That is enough for the messages of a consumer group (ordering.py),
which leave only at the front. A task with a key (keys.py) may leave anywhere, so it also names the `previous` one.
The `previous` of a line's first task and the `next` of its last task may be outdated, which saves a write.
The refused tasks of a queue (refusals.py) form such a line too.
"""

from kvstore.pb.tasks_pb2 import Delivery, LedgerLine
from kvstore.queues.state.tasks.ledger.state import LedgerState


def link(ledger: LedgerState, task_id: str, successor_id: str) -> str:
    """Give a task a new successor, and return its former one."""
    delivery = find_in_line(ledger, task_id)
    former_id = delivery.next
    delivery.next = successor_id
    ledger.write(delivery)
    return former_id


def join_line(ledger: LedgerState, line: LedgerLine, delivery: Delivery, behind_id: str) -> None:
    """Put a task behind another one, or with "" at the end. The caller stores `line` and `delivery`."""
    task_id = delivery.task_id
    last_id = line.last
    if not last_id:
        line.first = task_id
        line.last = task_id
        return

    predecessor_id = behind_id or last_id
    delivery.previous = predecessor_id
    successor_id = link(ledger, predecessor_id, task_id)
    if predecessor_id == last_id:
        line.last = task_id
    else:
        delivery.next = successor_id
        _link_back(ledger, successor_id, task_id)


def leave_line(ledger: LedgerState, line: LedgerLine, delivery: Delivery) -> None:
    task_id = delivery.task_id
    if line.first == line.last:
        line.Clear()
    elif task_id == line.first:
        line.first = delivery.next
    elif task_id == line.last:
        line.last = delivery.previous
    else:
        link(ledger, delivery.previous, delivery.next)
        _link_back(ledger, delivery.next, delivery.previous)
    delivery.previous = ""
    delivery.next = ""


def _link_back(ledger: LedgerState, task_id: str, predecessor_id: str) -> None:
    delivery = find_in_line(ledger, task_id)
    delivery.previous = predecessor_id
    ledger.write(delivery)


def find_in_line(ledger: LedgerState, task_id: str) -> Delivery:
    delivery = ledger.find(task_id)
    assert delivery is not None, f"a task in a line has no delivery: {task_id}"
    return delivery
