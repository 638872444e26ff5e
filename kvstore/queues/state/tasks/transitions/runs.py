"""Notifying workflow runs of events.

A run is a task with a journal. It learns of an event, such as a signal or the outcome of a child task, from an entry
that is appended to its journal. A run that is suspended is then enqueued, so that a worker reads the entry.
"""

from kvstore.pb.tasks_pb2 import DONE, FAILED, JournalEntry, JournalHead, TaskEnd, TaskParent
from kvstore.queues.state.tasks.ledger.deliveries import NO_DELAY
from kvstore.queues.state.tasks.tables import finished
from kvstore.queues.state.tasks.tables.journals import RECORD_BYTES_MAX, journal_bytes
from kvstore.queues.state.tasks.task_store import TaskStore


def append_and_wake(store: TaskStore, run_id: str, journal: JournalHead, entry: JournalEntry, now: int) -> None:
    """Append an entry to the journal of a workflow run, and wake the run if it is suspended."""
    size_before = journal_bytes(journal)
    store.journals.append(run_id, journal, entry, now)
    delivery = store.ledger.find(run_id)  # the run's record in its queue
    if delivery is None:  # the run has finished
        added_bytes = journal_bytes(journal) - size_before
        finished.count_journal_change(store.rows, store.ledger, journal.queue, run_id, added_bytes)
    elif delivery.task.is_suspended:
        # A suspended run is a delayed task. Wake it by enqueueing it again without the delay.
        store.ledger.withdraw(delivery)
        delivery.due_time = NO_DELAY
        store.ledger.enqueue(delivery, now)


def notify_parent(store: TaskStore, child_id: str, parent: TaskParent, outcome: TaskEnd) -> None:
    """Copy the outcome of a child to its parent's journal."""
    journal = store.journals.head(parent.id)
    if journal is None or journal.serial != parent.serial:
        return  # the parent has been deleted; another serial means that a new run has reused its id

    entry = JournalEntry(kind=JournalEntry.CHILD_END, key=parent.key, state=outcome.state, error=outcome.error)
    result_fits = not outcome.result or journal.record_bytes + len(outcome.result) <= RECORD_BYTES_MAX
    if result_fits:
        entry.data = outcome.result
    else:
        entry.state = FAILED
        entry.error = "the parent's journal has no room for the result of its child"

    if outcome.state != DONE:
        _inherit_compensation(store, child_id, journal)
    append_and_wake(store, parent.id, journal, entry, outcome.time)


def _inherit_compensation(store: TaskStore, child_id: str, parent_journal: JournalHead) -> None:
    """Mark the parent if its child has *compensated*, that is, has undone some of its steps.

    Whoever retries the parent must learn of that, since the child may then resume with those steps still undone.
    """
    child_journal = store.journals.head(child_id)
    if child_journal is not None and child_journal.has_compensated:
        parent_journal.has_compensated = True


def count_unread_signals(store: TaskStore, run_id: str) -> int:
    journal = store.journals.head(run_id)
    if journal is None:
        return 0
    return max(journal.signals - journal.received_signals, 0)
