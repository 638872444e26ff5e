"""A *successor* is a task that was submitted with the id of a cancelled workflow run, while that run was stopping.

The run needs its id to compensate, so the successor is created only when the run is deleted. A timer does that once
the run has finished, because one log entry can finish more runs than it may copy definitions. A run that fails stays,
since its dead letter is the only trace of an incomplete compensation. Meanwhile, the successor exists as a journal: the
first entry holds its definition, and the others are the signals that it has got.

A cancelled task that still holds its key gets a successor in the same way, since deleting it would free the key.

A successor owns its unique key meanwhile, unless it debounces. Then it is only noted as the key's last edit.
"""

from typing import Final

from kvstore.pb.tasks_pb2 import JournalEntry, JournalHead, Task
from kvstore.queues.state.tasks.reads import has_finished
from kvstore.queues.state.tasks.tables.journals import read_data, successor_id
from kvstore.queues.state.tasks.task_store import TaskStore, unique_row
from kvstore.queues.state.tasks.timer_rows import JOURNAL
from kvstore.queues.state.tasks.transitions.unique_keys import last_edit_row, release_unique_key

_DEFINITION: Final = 1  # the number of the entry
_RUN: Final = "run"  # the key of that entry says what the successor is
_TASK: Final = "task"


def add_successor(store: TaskStore, task: Task, now: int) -> str:
    """Store a successor. Returns its id, or the id of the existing task that owns its unique key."""
    owner = store.unique_key_owner(task)
    if owner is not None:
        return owner.decode()
    if task.unique_key:
        store.rows.put(_key_row(task), task.id.encode())

    journal = JournalHead(serial=store.ledger.next_number(), queue=task.queue)
    entry = JournalEntry(kind=JournalEntry.VALUE, key=_RUN if task.is_workflow else _TASK)
    entry.data = task.SerializeToString()
    store.journals.append(successor_id(task.id), journal, entry, now)
    return task.id


def _key_row(task: Task) -> bytes:
    return last_edit_row(task) if task.debounce else unique_row(task.queue, task.unique_key)


def signalled_journal(store: TaskStore, id_: str) -> str:
    """Return the id of the journal that takes the signals for this id: that of the newest run."""
    journal = store.journals.head(successor_id(id_))
    if journal is not None and store.journals.last_with_key(journal, _RUN):
        return successor_id(id_)
    return id_


def give_up_key(store: TaskStore, successor: Task) -> bool:
    """Delete a successor's row for its unique key. Returns False if a later edit has replaced the successor."""
    if not successor.unique_key:
        return True
    if store.rows.get(_key_row(successor)) != successor.id.encode():
        return False
    store.rows.put(_key_row(successor), None)
    return True


def take_successor(store: TaskStore, id_: str) -> Task | None:
    """Remove and return the definition of a run's successor, if any. Its key and its signals remain."""
    journal = store.journals.head(successor_id(id_))
    if journal is None:
        return None
    task = Task.FromString(read_data(store.rows, journal.serial, _DEFINITION))
    store.journals.drop(successor_id(id_), journal, [_DEFINITION])
    return task


def pass_signals(store: TaskStore, id_: str) -> None:
    """Give a successor that has just been created the signals that it has got meanwhile."""
    journal = store.journals.head(successor_id(id_))
    if journal is not None and journal.signals:
        store.journals.move(successor_id(id_), id_, journal)
    else:
        store.journals.close(successor_id(id_))


def delete_successor(store: TaskStore, id_: str, now: int) -> None:
    task = take_successor(store, id_)
    if task is None:
        return
    if task.debounce:
        give_up_key(store, task)
    elif task.unique_key:
        release_unique_key(store, task.queue, task.unique_key, id_, now)
    serial = store.journals.close(successor_id(id_))
    store.set_timer(now, JOURNAL, str(serial))
    if has_finished(store.rows, id_):  # its status has hidden that from the clients that wait
        store.finished_ids.append(id_)
