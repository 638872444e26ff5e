"""Workflow runs that are *astray*: no worker of their queue has code that replays their journal.

Such a run is stored and shown as a dead letter, but it has not finished. Nothing that depends on it is notified, it
keeps all that it has reserved, and no timer deletes it. Its outcome holds its Delivery, with which it goes on later.
"""

from kvstore.pb.tasks_pb2 import FAILED, Delivery, TaskEnd
from kvstore.queues.state.tasks.ledger.deliveries import NO_DELAY, NO_WORKER
from kvstore.queues.state.tasks.reads import read_options, read_unsuccessful_end
from kvstore.queues.state.tasks.task_store import TaskStore
from kvstore.queues.state.tasks.transitions.outcomes import delete_outcome, store_outcome


def set_aside(store: TaskStore, delivery: Delivery, error: str, now: int) -> None:
    """Store a run as astray. It must have left the ledger, and its Delivery must hold no error."""
    outcome = TaskEnd(state=FAILED, token=delivery.number, attempt=delivery.attempt, worker=delivery.holder, time=now)
    outcome.error = error
    outcome.error_size = len(error.encode())
    store.ledger.totals.bytes += outcome.error_size

    delivery.holder = NO_WORKER
    delivery.due_time = NO_DELAY
    delivery.attempt -= 1  # the attempt uses up no retry
    forget_refusals(delivery)
    outcome.astray.CopyFrom(delivery)
    store_outcome(store, delivery.queue, delivery.task_id, delivery, outcome, is_kept=True)


def take_astray(store: TaskStore, id_: str) -> Delivery | None:
    """Undo `set_aside`, or return None if the task is not astray. The caller must enqueue or finish the run."""
    outcome = read_unsuccessful_end(store.rows, id_)
    if outcome is None or not outcome.HasField("astray"):
        return None
    delete_outcome(store, read_options(store.rows, id_), outcome)
    return outcome.astray


def forget_refusals(delivery: Delivery) -> None:
    if delivery.task.refused_by or delivery.task.unfit_for:
        delivery.task.ClearField("unfit_for")
        delivery.task.ClearField("refused_by")
        delivery.task.is_second_round = False
        delivery.task.releases = 0
