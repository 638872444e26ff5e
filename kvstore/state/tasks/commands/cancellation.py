"""Cancelling a task, whether it waits, runs or has finished.

An unfinished task has a Delivery in the ledger, whose `holder` is the worker that runs it, or 0. A finished task has a
TaskEnd. The final task of a group has neither while it waits for the group's other tasks.
"""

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
from kvstore.state.tasks.commands.deletion import dismiss
from kvstore.state.tasks.lifecycle import Lifecycle, new_delivery, unique_row
from kvstore.state.tasks.reads import NO_TASK, read_end, read_options, read_task
from kvstore.state.tasks.tables.consumer_groups import is_subscription


def cancel(tasks: Lifecycle, request: TaskCancelRequest, now: int, user: str = "") -> "TaskState.ValueType":
    """Cancel a task, or with `dismiss` delete a finished one. Returns the state to report. Raises KvError."""
    if request.dismiss and tasks.has_transactions:
        return dismiss(tasks, request, now)

    delivery = tasks.ledger.find(request.id)
    if delivery is not None:
        if not request.force and _ask_run_to_stop(tasks, delivery, now, user):
            return RUNNING
        return _cancel_unfinished(tasks, delivery, now)

    end = read_end(tasks.rows, request.id)
    if end is not None:
        return _cancel_finished(tasks, request.id, end, now)

    waits_for_group = tasks.groups.left(request.id) is not None
    if not waits_for_group:
        raise NO_TASK.fresh()
    final_task = read_options(tasks.rows, request.id)
    return tasks.end(new_delivery(final_task), CANCELLED, now)


def _cancel_finished(tasks: Lifecycle, id_: str, end: TaskEnd, now: int) -> "TaskState.ValueType":
    """Delete a subscription's dead letter. Any other finished task stays as it is."""
    if end.state == FAILED and is_subscription(read_options(tasks.rows, id_).queue):
        tasks.remove(read_task(tasks.rows, id_), end, now)
        return CANCELLED
    return end.state


def _ask_run_to_stop(tasks: Lifecycle, delivery: Delivery, now: int, user: str) -> bool:
    """Ask a workflow run to cancel itself, so that it can undo its steps. The request is an entry in its journal.

    Returns False, with nothing changed, if the task is not a workflow run or has not begun.
    """
    head = tasks.journals.head(delivery.item)
    if head is None:
        return False
    has_begun = bool(head.records or delivery.holder or delivery.attempt)
    if not has_begun:
        return False

    if not head.is_cancelled:
        head.is_cancelled = True
        tasks.notify(delivery.item, head, JournalEntry(kind=JournalEntry.CANCEL, user=user), now)
    return True


def _cancel_unfinished(tasks: Lifecycle, delivery: Delivery, now: int) -> "TaskState.ValueType":
    """Finish a queued task at once. Only mark a task that is running, or is behind another with its ordering key."""
    if not delivery.holder and not delivery.is_behind:
        tasks.ledger.withdraw(delivery)
        return tasks.end(delivery, CANCELLED, now)

    # The task finishes when its worker reports, or when its predecessor with the same ordering key has finished.
    delivery.task.is_cancelled = True
    # Free the unique key, or a new task with that key would be merged into this cancelled one.
    if delivery.task.unique_key and tasks.has_transactions:
        tasks.rows.put(unique_row(delivery.queue, delivery.task.unique_key), None)
        delivery.task.unique_key = ""
    tasks.ledger.write(delivery)
    if delivery.is_behind:
        return CANCELLED
    # After the commit, the worker is told to stop the attempt with this fencing token.
    tasks.cancelled.append((delivery.holder, delivery.number))
    return RUNNING
