"""An index from the id that a submitter has chosen to the tasks that got a qualified id instead (ids.py).

A ID                  -> COUNT 0x00 QUEUE ...   the number of such tasks, and the queues that have had the plain id
A ID 0x00 QUEUE                                 this queue has such a task

The *plain* id is the one that the submitter has chosen. If a task of another queue has it already, the new task gets a
*qualified* id, which is derived from its queue and the plain id.
"""

from typing import Final

from kvstore.common.reserved import QUALIFIED_ID
from kvstore.common.task_rules import asked_id, is_generated_at, qualified
from kvstore.pb.tasks_pb2 import Task
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.consumer_groups import is_subscription

PLAIN_ID_QUEUES_MAX: Final = 10  # how many of the queues that have had a plain id are stored
FURTHER_QUEUES: Final = ""  # stands for all queues beyond PLAIN_ID_QUEUES_MAX
_ALIASES: Final = b"A"


def read_aliases(rows: TaskRows, id_: str) -> tuple[bytes, list[str]]:
    """Return the row prefix `A ID 0x00` for an id, and the queues in which a task has had that plain id."""
    row = _ALIASES + id_.encode()
    prefix = row + b"\0"
    if "\0" in id_:  # no task has such an id, and `row` could be mistaken for `A ID 0x00 QUEUE`
        return prefix, []
    _, plain_id_queues = _read(rows, row)
    return prefix, plain_id_queues


def count_alias(rows: TaskRows, task: Task, change: int, now: int = 0) -> None:
    """Update the index for a task that is added (`change` is 1) or removed (-1).

    `now` is the time of submission. It serves to recognise an id that was just generated, which no other task shares.
    """
    if task.id.startswith(QUALIFIED_ID):
        _count_qualified(rows, task, change)
    elif change > 0 and not is_generated_at(task.id, now):
        _record_plain_id(rows, task)


def _count_qualified(rows: TaskRows, task: Task, change: int) -> None:
    plain_id = asked_id(task.id)
    # The ids of messages and failure handlers may have the same prefix, but they replace no id that a submitter chose.
    if is_subscription(task.queue) or task.id != qualified(task.queue, plain_id):
        return

    row = _ALIASES + plain_id.encode()
    rows.put(row + b"\0" + task.queue.encode(), b"" if change > 0 else None)
    qualified_count, plain_id_queues = _read(rows, row)
    plain_id_queue = queue_of(rows, plain_id)
    if plain_id_queue is not None:
        _add_plain_id_queue(plain_id_queues, plain_id_queue)
    _write(rows, row, qualified_count + change, plain_id_queues)


def _record_plain_id(rows: TaskRows, task: Task) -> None:
    """Record which queue has a plain id, if other tasks have qualified forms of that id."""
    if is_subscription(task.queue):
        return
    row = _ALIASES + asked_id(task.id).encode()
    qualified_count, plain_id_queues = _read(rows, row)
    if qualified_count:
        _add_plain_id_queue(plain_id_queues, task.queue)
        _write(rows, row, qualified_count, plain_id_queues)


def _add_plain_id_queue(plain_id_queues: list[str], queue: str) -> None:
    if queue in plain_id_queues:
        return
    if len(plain_id_queues) < PLAIN_ID_QUEUES_MAX:
        plain_id_queues.append(queue)
    elif len(plain_id_queues) == PLAIN_ID_QUEUES_MAX:
        plain_id_queues.append(FURTHER_QUEUES)


def _read(rows: TaskRows, row: bytes) -> tuple[int, list[str]]:
    value = rows.get(row)
    if not value:
        return 0, []
    qualified_count, *plain_id_queues = value.decode().split("\0")
    return int(qualified_count), plain_id_queues


def _write(rows: TaskRows, row: bytes, qualified_count: int, plain_id_queues: list[str]) -> None:
    if qualified_count:
        rows.put(row, "\0".join([str(qualified_count), *plain_id_queues]).encode())
    else:
        rows.put(row, None)
