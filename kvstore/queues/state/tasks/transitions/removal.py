"""Releasing what a finished task holds, and deleting the task.

A workflow run's journal may be too long to delete in one log entry. So it is first closed, which detaches it from the
run's id. Timers then delete its entries in batches, and find them by the journal's serial number.
"""

from kvstore.pb.tasks_pb2 import Task, TaskDelivery, TaskEnd
from kvstore.queues.state.tasks.ledger.index import TASK_BYTES
from kvstore.queues.state.tasks.reads import TASKS
from kvstore.queues.state.tasks.tables import aliases, finished
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.queues.state.tasks.tables.journals import journal_bytes
from kvstore.queues.state.tasks.tables.message_copies import delete_copy
from kvstore.queues.state.tasks.task_store import TaskStore
from kvstore.queues.state.tasks.timer_rows import JOURNAL
from kvstore.queues.state.tasks.transitions.outcomes import delete_outcome
from kvstore.queues.state.tasks.transitions.unique_keys import count_stopping, release_unique_key


def free_reservations(store: TaskStore, queue: str, id_: str, options: TaskDelivery, now: int) -> None:
    """Release a finished task's unique key, its deadline timer, and the space reserved for its failure."""
    if options.unique_key:
        release_unique_key(store, queue, options.unique_key, id_, now)
    elif options.former_unique_key:
        count_stopping(store, queue, options.former_unique_key, -1, now)
    if options.deadline:
        store.rows.drop(options.deadline)
    store.ledger.totals.bytes -= options.reserved_bytes


def delete_task(store: TaskStore, task: Task, outcome: TaskEnd, now: int) -> None:
    """Delete a finished task with all its rows."""
    delete_outcome(store, task, outcome)
    if is_subscription(task.queue):
        delete_copy(store.rows, store.ledger, task.queue, task.id)
    if task.waits_for:
        store.groups.remove(task.id)
    if task.then:
        store.groups.unbind(task.id)
    if task.is_workflow:
        serial = store.journals.close(task.id)
        if serial:
            store.set_timer(now, JOURNAL, str(serial))

    size = store.rows.delete_large(TASKS + task.id.encode(), task.ByteSize())
    store.ledger.totals.bytes -= size + TASK_BYTES
    is_indexed = task.submitted != 0
    if is_indexed:
        aliases.remove_task(store.rows, task)
        store.ledger.usage.add(task.queue, -size - TASK_BYTES)


def begin_deleting_journal(store: TaskStore, task: Task, now: int) -> None:
    """Begin to delete a run's journal now instead of by a timer, so that the space is freed at once."""
    if not task.is_workflow:
        return
    if (journal := store.journals.head(task.id)) is not None:
        finished.count_journal_change(store.rows, store.ledger, task.queue, task.id, -journal_bytes(journal))
    if serial := store.journals.close(task.id):
        delete_journal_batch(store, str(serial), now)


def delete_journal_batch(store: TaskStore, serial: str, now: int) -> None:
    """Delete the first entries of a closed journal, and set a timer for the rest."""
    if store.journals.delete_some(int(serial)):
        store.set_timer(now, JOURNAL, serial)
