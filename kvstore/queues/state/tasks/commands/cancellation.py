"""Cancelling a task, whether it waits, runs or has finished.

An unfinished task has a Delivery in the ledger, and a finished task has an outcome (a TaskEnd). The final task of a
group has neither while it waits for the group's other tasks.
"""

from kvstore.common import levels
from kvstore.pb.tasks_pb2 import (
    CANCELLED,
    FAILED,
    RUNNING,
    Delivery,
    JournalEntry,
    TaskCancelRequest,
    TaskEnd,
    TaskState,
)
from kvstore.queues.state.tasks.commands.deletion import dismiss
from kvstore.queues.state.tasks.ledger.deliveries import has_started, is_running
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import NO_TASK, read_end, read_options, read_task
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.queues.state.tasks.transitions.astray import take_astray
from kvstore.queues.state.tasks.transitions.creation import new_delivery
from kvstore.queues.state.tasks.transitions.removal import delete_task
from kvstore.queues.state.tasks.transitions.runs import append_and_wake
from kvstore.queues.state.tasks.transitions.successors import delete_successor
from kvstore.queues.state.tasks.transitions.unique_keys import count_stopping, release_unique_key


def cancel(lifecycle: Lifecycle, request: TaskCancelRequest, now: int, user: str = "") -> TaskState.ValueType:
    """Cancel a task, or with `dismiss` delete a finished one. Returns the state to report. Raises KvError."""
    if request.dismiss and lifecycle.level >= levels.TRANSACTIONS:
        return dismiss(lifecycle, request, now)

    delete_successor(lifecycle, request.id, now)  # it has the same id, so it is cancelled too
    astray = take_astray(lifecycle, request.id)
    if astray is not None:
        if request.force:
            return lifecycle.finish(astray, CANCELLED, now)
        lifecycle.ledger.enqueue(astray, now)  # it needs a worker to compensate

    delivery = lifecycle.ledger.find(request.id)
    if delivery is not None:
        if not request.force and _ask_run_to_stop(lifecycle, delivery, now, user):
            return RUNNING
        return _cancel_unfinished(lifecycle, delivery, now, is_forced=request.force)

    outcome = read_end(lifecycle.rows, request.id)
    if outcome is not None:
        return _cancel_finished(lifecycle, request.id, outcome, now)

    waits_for_group = lifecycle.groups.pending_count(request.id) is not None
    if not waits_for_group:
        raise NO_TASK.fresh()
    final_task = read_options(lifecycle.rows, request.id)
    return lifecycle.finish(new_delivery(final_task), CANCELLED, now)


def _cancel_finished(lifecycle: Lifecycle, id_: str, outcome: TaskEnd, now: int) -> TaskState.ValueType:
    """Delete a subscription's dead letter. Any other finished task stays as it is."""
    if outcome.state == FAILED and is_subscription(read_options(lifecycle.rows, id_).queue):
        delete_task(lifecycle, read_task(lifecycle.rows, id_), outcome, now)
        return CANCELLED
    return outcome.state


def _ask_run_to_stop(lifecycle: Lifecycle, delivery: Delivery, now: int, user: str) -> bool:
    """Ask a workflow run to cancel itself, so that it can undo its steps. The request is an entry in its journal.

    Returns False, with nothing changed, if the task is not a workflow run or has not begun.
    """
    journal = lifecycle.journals.head(delivery.task_id)
    if journal is None:
        return False
    has_begun = journal.records != 0 or has_started(delivery)
    if not has_begun:
        return False

    if lifecycle.level >= levels.DEPLOYS:
        delivery.task.was_asked_to_stop = True
        lifecycle.ledger.write(delivery)
        _free_unique_key(lifecycle, delivery, now)
    if not journal.is_cancelled:
        journal.is_cancelled = True
        append_and_wake(lifecycle, delivery.task_id, journal, JournalEntry(kind=JournalEntry.CANCEL, user=user), now)
    return True


def _free_unique_key(lifecycle: Lifecycle, delivery: Delivery, now: int) -> None:
    """Keep a new task with the same unique key from being merged into this cancelled one."""
    unique_key = delivery.task.unique_key
    if unique_key:
        delivery.task.unique_key = ""
        if lifecycle.level >= levels.TASK_KEYS:
            delivery.task.former_unique_key = unique_key
            count_stopping(lifecycle, delivery.queue, unique_key, 1, now)
        lifecycle.ledger.write(delivery)
        release_unique_key(lifecycle, delivery.queue, unique_key, delivery.task_id, now)


def _cancel_unfinished(lifecycle: Lifecycle, delivery: Delivery, now: int, *, is_forced: bool) -> TaskState.ValueType:
    """Cancel a queued task at once. A task that is running or waits for a predecessor is only marked as cancelled."""
    if not is_running(delivery) and not delivery.is_behind:
        lifecycle.ledger.withdraw(delivery)
        return lifecycle.finish(delivery, CANCELLED, now)

    # The task finishes when its worker reports, or when its predecessor with the same ordering key has finished.
    delivery.task.is_cancelled = True
    lifecycle.ledger.write(delivery)
    if lifecycle.level >= levels.TRANSACTIONS:
        _free_unique_key(lifecycle, delivery, now)
    if delivery.is_behind:
        return CANCELLED
    lifecycle.ask_worker_to_stop(delivery)
    if is_forced and lifecycle.is_holding_key(delivery.task_id):  # its worker would wait for a function that may hang
        fencing_token = delivery.number
        return lifecycle.finish(lifecycle.ledger.unassign(fencing_token), CANCELLED, now)
    return RUNNING
