"""Lets the id of a follow-up task that was skipped for its unique key lead to the task that had the key.

    B ID                  -> QUEUE 0x00 ID     kept for as long as that task exists

An attempt gets the id before its commit, and may store it in that commit. Only generated ids are redirected, so nobody
can take a name that another program will look up.
"""

from collections.abc import Sequence
from typing import Final

from kvstore.common.task_rules import GENERATED_ID
from kvstore.pb.tasks_pb2 import Task
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.timer_rows import REDIRECT, SECOND

CHECK_SECONDS: Final = 3600  # how often a redirect's timer checks that the task still exists
REDIRECTS: Final = b"B"


def follow(rows: TaskRows, id_: str) -> str:
    """Return the id to which `id_` is redirected, or else `id_`."""
    return (rows.get(REDIRECTS + id_.encode()) or b"").decode().partition("\0")[2] or id_


def add(tasks: Lifecycle, skipped: Sequence[Task], now: int) -> None:
    for task in skipped:
        row, owner = REDIRECTS + task.id.encode(), tasks.unique_key_owner(task)
        if owner and GENERATED_ID.fullmatch(task.id) and not tasks.is_known(task.id) and tasks.rows.get(row) is None:
            tasks.rows.put(row, value := task.queue.encode() + b"\0" + owner)
            _count(tasks, task.queue, len(row + value))
            tasks.set_timer(now + CHECK_SECONDS * SECOND, REDIRECT, task.id)


def expire(tasks: Lifecycle, id_: str, now: int) -> None:
    value = tasks.rows.get(row := REDIRECTS + id_.encode()) or b""
    queue, _, owner = value.decode().partition("\0")
    if queue_of(tasks.rows, owner) == queue:
        tasks.set_timer(now + CHECK_SECONDS * SECOND, REDIRECT, id_)
    else:
        tasks.rows.put(row, None)
        _count(tasks, queue, -len(row + value))


def _count(tasks: Lifecycle, queue: str, size: int) -> None:
    tasks.ledger.totals.bytes += size
    tasks.ledger.usage.add(queue, size)
    tasks.ledger.write_totals()
