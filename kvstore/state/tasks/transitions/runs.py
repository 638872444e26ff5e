"""Delivering events to workflow runs.

A run is a task with a journal. It learns of an event, such as a signal or the outcome of a child task, from an entry
that is appended to its journal. A run that is suspended is then enqueued, so that a worker reads the entry.
"""

from kvstore.pb.tasks_pb2 import DONE, FAILED, JournalEntry, JournalHead, TaskEnd, TaskParent
from kvstore.state.tasks.ledger.deliveries import NO_DELAY
from kvstore.state.tasks.tables import finished
from kvstore.state.tasks.tables.journals import RECORD_BYTES_MAX, journal_bytes
from kvstore.state.tasks.task_store import TaskStore


def append_and_wake(store: TaskStore, id_: str, journal: JournalHead, entry: JournalEntry, now: int) -> None:
    """Append an entry to the journal of a workflow run, and wake the run if it is suspended."""
    size_before = journal_bytes(journal)
    store.journals.append(id_, journal, entry, now)
    delivery = store.ledger.find(id_)
    if delivery is None:  # the run has finished
        added_bytes = journal_bytes(journal) - size_before
        finished.count_journal_change(store.rows, store.ledger, journal.queue, id_, added_bytes)
    elif delivery.task.is_suspended:
        store.ledger.withdraw(delivery)
        delivery.at = NO_DELAY
        store.ledger.enqueue(delivery, now)


def notify_parent(store: TaskStore, id_: str, parent: TaskParent, outcome: TaskEnd) -> None:
    """Copy the outcome of a child to its parent's journal."""
    journal = store.journals.head(parent.id)
    if journal is None or journal.serial != parent.serial:  # the parent has been deleted
        return
    entry = JournalEntry(kind=JournalEntry.CHILD_END, key=parent.key, state=outcome.state, error=outcome.error)
    if not outcome.result or journal.record_bytes + len(outcome.result) <= RECORD_BYTES_MAX:
        entry.data = outcome.result
    else:
        entry.state = FAILED
        entry.error = "the parent's journal has no room for the result of its child"
    if outcome.state != DONE:
        child_head = store.journals.head(id_)
        if child_head is not None and child_head.has_compensated:
            journal.has_compensated = True  # resuming the parent may resume this child
    append_and_wake(store, parent.id, journal, entry, outcome.time)


def count_unread_signals(store: TaskStore, id_: str) -> int:
    journal = store.journals.head(id_)
    if journal is None:
        return 0
    return max(journal.signals - journal.received_signals, 0)
