"""An index from the id that a submitter has chosen to the tasks that got a qualified id instead (ids.py).

A ID                  -> the number of such tasks, so that most look-ups need no scan
A ID 0x00 QUEUE       -> the queue that had the plain id at the time, if that is known
"""

from typing import Final

from kvstore.common.reserved import QUALIFIED_ID
from kvstore.common.task_rules import asked_id, qualified
from kvstore.pb.tasks_pb2 import Task
from kvstore.state.tasks.consumer_groups import is_subscription
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.rows import TaskRows

_ALIASES: Final = b"A"


def alias_prefix(rows: TaskRows, id_: str) -> bytes | None:
    """Return the prefix of an id's rows, which the name of a queue follows, or None if there are none."""
    row = _ALIASES + id_.encode()
    return None if "\0" in id_ or rows.get(row) is None else row + b"\0"


def count_alias(rows: TaskRows, task: Task, change: int) -> None:
    """Add (1) or remove (-1) a task. This does nothing for a task that has the id that its submitter chose."""
    if not task.id.startswith(QUALIFIED_ID) or is_subscription(task.queue):
        return
    if task.id == qualified(task.queue, asked := asked_id(task.id)):
        row = _ALIASES + asked.encode()
        count = int(rows.get(row) or 0) + change
        rows.put(row, b"%d" % count if count else None)
        rows.put(row + b"\0" + task.queue.encode(), (queue_of(rows, asked) or "").encode() if change > 0 else None)
