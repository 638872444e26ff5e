"""An index from the id that a submitter has chosen to the tasks that got a qualified id instead (ids.py).

A ID                  -> COUNT 0x00 QUEUE ...   the number of such tasks, and the queues that have had the plain id
A ID 0x00 QUEUE
"""

from typing import Final

from kvstore.common.reserved import QUALIFIED_ID
from kvstore.common.task_rules import asked_id, is_generated_at, qualified
from kvstore.pb.tasks_pb2 import Task
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.consumer_groups import is_subscription

HOLDERS_MAX: Final = 10  # an empty name stands for all further queues
_ALIASES: Final = b"A"


def read_aliases(rows: TaskRows, id_: str) -> tuple[bytes, list[str]]:
    """Return the prefix of an id's rows, which a queue's name follows, and the queues that have had the plain id."""
    row = _ALIASES + id_.encode()
    return row + b"\0", [] if "\0" in id_ else (rows.get(row) or b"").decode().split("\0")[1:]


def count_alias(rows: TaskRows, task: Task, change: int, now: int = 0) -> None:
    """Add (1) or remove (-1) a task."""
    is_plain = not task.id.startswith(QUALIFIED_ID)
    if (is_plain and (change < 0 or is_generated_at(task.id, now))) or is_subscription(task.queue):
        return
    row = _ALIASES + (asked := asked_id(task.id)).encode()
    count, *holders = (rows.get(row) or b"0").decode().split("\0")
    if count == "0" if is_plain else task.id != qualified(task.queue, asked):
        return
    if not is_plain:
        count = str(int(count) + change)
        rows.put(row + b"\0" + task.queue.encode(), b"" if change > 0 else None)
    holder = task.queue if is_plain else queue_of(rows, asked)
    if holder is not None and holder not in holders and len(holders) <= HOLDERS_MAX:
        holders.append(holder if len(holders) < HOLDERS_MAX else "")
    rows.put(row, None if count == "0" else "\0".join([count, *holders]).encode())
