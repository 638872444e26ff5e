"""A *successor* is a task that was submitted with the id of a cancelled workflow run, while that run was stopping.

The run needs its id to compensate, so the successor is created only when the run has finished. Until then, the
successor exists as a journal: the first entry holds its definition, and the others are the signals that it has got.
"""

from typing import Final

from kvstore.pb.tasks_pb2 import JournalEntry, JournalHead, Task
from kvstore.state.tasks.tables.journals import read_data, successor_id
from kvstore.state.tasks.task_store import TaskStore, unique_row
from kvstore.state.tasks.timer_rows import JOURNAL
from kvstore.state.tasks.transitions.unique_keys import release_unique_key

_DEFINITION: Final = 1  # the number of the entry
_RUN: Final = "run"  # the key of that entry says what the successor is
_TASK: Final = "task"


def add_successor(store: TaskStore, task: Task, now: int) -> str:
    """Store a successor. Returns its id, or the id of the existing task that owns its unique key."""
    owner = store.unique_key_owner(task)
    if owner is not None:
        return owner.decode()
    key_row = unique_row(task.queue, task.unique_key)
    if task.unique_key and store.rows.get(key_row) is None:  # otherwise it debounces once it is created
        store.rows.put(key_row, task.id.encode())

    journal = JournalHead(serial=store.ledger.next_number(), queue=task.queue)
    entry = JournalEntry(kind=JournalEntry.VALUE, key=_RUN if task.is_workflow else _TASK)
    entry.data = task.SerializeToString()
    store.journals.append(successor_id(task.id), journal, entry, now)
    return task.id


def signalled_journal(store: TaskStore, id_: str) -> str:
    """Return the id of the journal that takes the signals for this id: that of the newest run."""
    journal = store.journals.head(successor_id(id_))
    if journal is not None and store.journals.last_with_key(journal, _RUN):
        return successor_id(id_)
    return id_


def take_successor(store: TaskStore, id_: str) -> Task | None:
    """Return a run's successor, if any. The caller must create it, and then call `pass_signals`."""
    task = _take_definition(store, id_)
    if task is not None and _owns_unique_key(store, task):
        store.rows.put(unique_row(task.queue, task.unique_key), None)  # it takes the key again, so no heir gets it
    return task


def _owns_unique_key(store: TaskStore, task: Task) -> bool:
    return store.rows.get(unique_row(task.queue, task.unique_key)) == task.id.encode()


def _take_definition(store: TaskStore, id_: str) -> Task | None:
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
    task = _take_definition(store, id_)
    if task is None:
        return
    if _owns_unique_key(store, task):
        release_unique_key(store, task.queue, task.unique_key, id_, now)
    serial = store.journals.close(successor_id(id_))
    store.set_timer(now, JOURNAL, str(serial))
