"""Passing a unique key from task to task. A task that *debounces* is never skipped for its unique key.

    the key's owner    the new task
    none               becomes the owner
    has not started    replaces it, and becomes the owner
    has started        becomes the *heir*, and replaces the previous heir

An heir is delayed without end, until the owner gives up the key. From levels.TASK_KEYS on, it has the row

    U QUEUE 0x00 KEY -> ID

A task that debounces may have to wait for its id (successors.py). Until a later one replaces it, it has the row

    U QUEUE 0x00 KEY 0x00 -> ID

A cancelled task gives up its key at once, but it may still commit or compensate while it is *stopping*. So an owner
that debounces is delayed like an heir, until no such task is left. They are counted in the row

    U QUEUE 0x00 KEY 0x01 -> COUNT
"""

from typing import Final

from kvstore.pb.tasks_pb2 import Delivery, Task
from kvstore.queues.state.tasks.ledger.deliveries import NO_DELAY, has_started
from kvstore.queues.state.tasks.task_store import TaskStore, unique_row
from kvstore.queues.state.tasks.timer_rows import MILLISECOND, NEVER
from kvstore.queues.state.tasks.transitions.creation import due_time, timed_delivery
from kvstore.store.state.mvcc.schema import pack_u64, unpack_u64

_HEIRS: Final = b"U"


def _heir_row(queue: str, unique_key: str) -> bytes:
    return _HEIRS + f"{queue}\0{unique_key}".encode()


def last_edit_row(task: Task) -> bytes:
    return _heir_row(task.queue, task.unique_key) + b"\0"


def _stopping_row(queue: str, unique_key: str) -> bytes:
    return _heir_row(queue, unique_key) + b"\1"


def _stopping_count(store: TaskStore, queue: str, unique_key: str) -> int:
    count = store.rows.get(_stopping_row(queue, unique_key))
    return 0 if count is None else unpack_u64(count)


def enqueue_debounced(store: TaskStore, task: Task, now: int) -> Delivery | None:
    """Enqueue a new task that debounces. Returns the task that it replaces, which the caller must finish."""
    if store.rows.get(last_edit_row(task)) is not None:
        store.rows.put(last_edit_row(task), None)

    row = unique_row(task.queue, task.unique_key)
    owner_id = store.rows.get(row)
    heir_row = _heir_row(task.queue, task.unique_key)
    # An owner that was a successor (successors.py) can have an heir before it starts. That heir must not run last.
    is_heir = owner_id is not None and (_has_begun(store, owner_id.decode()) or store.rows.get(heir_row) is not None)
    if is_heir:
        row = heir_row
    replaced_id = store.rows.get(row)
    store.rows.put(row, task.id.encode())

    replaced = None if replaced_id is None else _unfinished(store, replaced_id)
    delivery = _debounced_delivery(store, task, replaced, now)
    if is_heir or _stopping_count(store, task.queue, task.unique_key):
        delivery.task.due = delivery.due_time
        delivery.task.progress = "behind a started task with its unique key"
        delivery.due_time = NEVER
    if replaced is not None and _keeps_place(delivery, replaced, now):
        store.ledger.enqueue_behind(delivery, replaced)
    else:
        store.ledger.enqueue(delivery, now)

    if replaced_id is None:
        return None
    replaced = _unfinished(store, replaced_id)  # its neighbours in its key's line may have changed
    store.ledger.withdraw(replaced)
    replaced.task.unique_key = ""
    return replaced


def _has_begun(store: TaskStore, id_: str) -> bool:
    delivery = store.ledger.find(id_)
    if delivery is None or has_started(delivery) or delivery.started or delivery.task.was_asked_to_stop:
        return True
    journal = store.journals.head(id_)  # a run that is resumed has a new Delivery
    return journal is not None and journal.records != 0


def _debounced_delivery(store: TaskStore, task: Task, replaced: Delivery | None, now: int) -> Delivery:
    first_submitted = now
    if replaced is not None and replaced.task.first_submitted:
        first_submitted = replaced.task.first_submitted
    start_at = due_time(store, task, now)
    if task.debounce_max_ms:
        start_at = min(start_at, first_submitted + task.debounce_max_ms * MILLISECOND)
    delivery = timed_delivery(store, task, now, start_at)
    delivery.task.first_submitted = first_submitted
    return delivery


def _keeps_place(delivery: Delivery, replaced: Delivery, now: int) -> bool:
    """Whether the new task takes the old one's place. Without that, steady edits would never get through a backlog."""
    are_due = delivery.due_time <= now and replaced.due_time == NO_DELAY
    return are_due and delivery.key == replaced.key and delivery.priority == replaced.priority


def release_unique_key(store: TaskStore, queue: str, unique_key: str, id_: str, now: int) -> None:
    """Take a unique key from its owner, or from its heir. An owner passes it to the heir, which may then start."""
    heir_row = _heir_row(queue, unique_key)
    heir_id = store.rows.get(heir_row)
    if heir_id is None:
        store.rows.put(unique_row(queue, unique_key), None)
        return
    store.rows.put(heir_row, None)
    if heir_id == id_.encode():
        return

    store.rows.put(unique_row(queue, unique_key), heir_id)
    _wake_owner(store, queue, unique_key, now)


def count_stopping(store: TaskStore, queue: str, unique_key: str, change: int, now: int) -> None:
    count = _stopping_count(store, queue, unique_key) + change
    store.rows.put(_stopping_row(queue, unique_key), pack_u64(count) if count else None)
    _wake_owner(store, queue, unique_key, now)


def _wake_owner(store: TaskStore, queue: str, unique_key: str, now: int) -> None:
    """Let the key's owner start, if it has been waiting for duplicates and none is left."""
    owner_id = store.rows.get(unique_row(queue, unique_key))
    if owner_id is None or _stopping_count(store, queue, unique_key):
        return
    owner = store.ledger.find(owner_id.decode())
    if owner is None or owner.due_time != NEVER or owner.task.is_suspended:
        return
    store.ledger.withdraw(owner)
    owner.due_time = owner.task.due
    owner.task.progress = ""
    store.ledger.enqueue(owner, now)


def _unfinished(store: TaskStore, id_: bytes) -> Delivery:
    delivery = store.ledger.find(id_.decode())
    assert delivery is not None, f"a task that has not started has no delivery: {id_!r}"
    return delivery
