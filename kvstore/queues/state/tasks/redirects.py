"""Redirects: if a follow-up task is skipped because its unique key is taken, its id leads to the key's owner.

    B SKIPPED_ID -> QUEUE 0x00 OWNER_ID 0x00 SUBMITTED

The row is kept for as long as the owner exists. SUBMITTED is the owner's submission time, which distinguishes the owner
from a later task with the same id.

Redirects are needed because a running task may store the id of a follow-up task before it is known whether the
follow-up will be skipped. Only generated ids are redirected, so no user can capture an id that another program chooses.
"""

from collections.abc import Sequence
from typing import Final

from kvstore.common.queues.task_rules import GENERATED_ID
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import TASKS, read_options
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables import finished
from kvstore.queues.state.tasks.timer_rows import REDIRECT, SECOND

CHECK_SECONDS: Final = 3600  # how often a redirect's timer checks that the task still exists
REDIRECTS: Final = b"B"


def follow(rows: TaskRows, id_: str) -> str:
    """Return the id to which `id_` is redirected, or else `id_`."""
    value = rows.get(REDIRECTS + id_.encode())
    if value is None:
        return id_
    return _owner(rows, value) or id_


def _owner(rows: TaskRows, value: bytes) -> str:
    """Return the id of the task that a redirect names, or "" if that task is gone."""
    queue, _, rest = value.decode().partition("\0")
    id_, _, submitted = rest.partition("\0")
    if not id_ or rows.get(TASKS + id_.encode()) is None:
        return ""

    task = read_options(rows, id_)
    # A task of an earlier level has no time of submission until it is indexed.
    is_same_submission = int(submitted or 0) in (0, task.submitted)
    if task.queue == queue and is_same_submission:
        return id_
    return ""


def add(lifecycle: Lifecycle, skipped: Sequence[Task], now: int) -> None:
    """Redirect the generated ids of skipped tasks to the owners of their unique keys."""
    for task in skipped:
        owner = lifecycle.unique_key_owner(task)
        if not owner or not GENERATED_ID.fullmatch(task.id):
            continue
        row = REDIRECTS + task.id.encode()
        if lifecycle.has_task(task.id) or lifecycle.rows.get(row) is not None:
            continue

        submitted = read_options(lifecycle.rows, owner.decode()).submitted
        value = b"%b\0%b\0%d" % (task.queue.encode(), owner, submitted)
        lifecycle.rows.put(row, value)
        _count(lifecycle, row, value, sign=1)
        lifecycle.set_timer(now + CHECK_SECONDS * SECOND, REDIRECT, task.id)


def expire(lifecycle: Lifecycle, id_: str, now: int) -> None:
    """Delete a redirect if its task is gone, or else check again later."""
    row = REDIRECTS + id_.encode()
    value = lifecycle.rows.get(row) or b""
    if _owner(lifecycle.rows, value):
        lifecycle.set_timer(now + CHECK_SECONDS * SECOND, REDIRECT, id_)
    else:
        lifecycle.rows.put(row, None)
        _count(lifecycle, row, value, sign=-1)


def queue_in(value: bytes) -> str:
    """Return the queue of a redirect."""
    return value.decode().partition("\0")[0]


def _count(lifecycle: Lifecycle, row: bytes, value: bytes, sign: int) -> None:
    """Add a redirect's size to the totals and to its queue's usage, or with a `sign` of -1 subtract it."""
    queue = queue_in(value)
    size = sign * len(row + value)
    # A redirect adds no work, so it is counted with the finished tasks and not with the backlog.
    finished.count_row(lifecycle.ledger, row, queue, size)
    lifecycle.ledger.totals.bytes += size
    lifecycle.ledger.usage.add(queue, size)
    lifecycle.ledger.write_totals()
