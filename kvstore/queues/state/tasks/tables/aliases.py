"""An index that finds a task by the id that its submitter chose, even if the task is stored under another id.

Suppose that the queue `shop` has the task `report`, and that `report` is then submitted to `mail` too. The second task
is stored under a *qualified* id, derived from "mail" and "report". Its *plain* id `report` is then an *alias*: it
leads to a task that is stored under another id. The index has two rows for it, where NUL is a zero byte:

    _ALIASES "report" NUL "mail"                     the queue `mail` has a task with this alias
    _ALIASES "report"            -> "1" NUL "shop"   a summary: one task has this alias, and `shop` has had the plain id

`shop` stays on record after its task is deleted. A user of both queues who cancels `report` may still mean that task,
and must not hit the one in `mail` instead.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from kvstore.common.queues.task_rules import asked_id, is_generated_at, qualified
from kvstore.common.reserved import QUALIFIED_ID
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.state.tasks.reads import queue_of
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription

PLAIN_ID_QUEUES_MAX: Final = 10  # how many of the queues that have had a plain id are stored
FURTHER_QUEUES: Final = ""  # stands for all queues beyond PLAIN_ID_QUEUES_MAX
_ALIASES: Final = b"A"


class AliasLookup(NamedTuple):
    row_prefix: bytes  # each queue that has a task with the alias has a row with this prefix
    plain_id_queues: list[str]  # the queues that have had the plain id


@dataclass
class _Summary:
    task_count: int
    plain_id_queues: list[str]

    @staticmethod
    def decode(value: bytes | None) -> _Summary:
        if not value:
            return _Summary(0, [])
        task_count, *queues = value.decode().split("\0")
        return _Summary(int(task_count), queues)

    def encode(self) -> bytes:
        return "\0".join([str(self.task_count), *self.plain_id_queues]).encode()

    def add_plain_id_queue(self, queue: str) -> None:
        if queue in self.plain_id_queues:
            return
        if len(self.plain_id_queues) < PLAIN_ID_QUEUES_MAX:
            self.plain_id_queues.append(queue)
        elif len(self.plain_id_queues) == PLAIN_ID_QUEUES_MAX:
            self.plain_id_queues.append(FURTHER_QUEUES)


def read_aliases(rows: TaskRows, plain_id: str) -> AliasLookup:
    """Return what is needed to find the tasks that a plain id may mean."""
    summary_row = _ALIASES + plain_id.encode()
    is_valid_id = "\0" not in plain_id  # with a zero byte, the lookup could hit a queue's row instead of a summary
    value = rows.get(summary_row) if is_valid_id else None
    queues = _Summary.decode(value).plain_id_queues if value else []  # most ids have no summary to build
    return AliasLookup(summary_row + b"\0", queues)


def add_task(rows: TaskRows, task: Task, submitted_at: int) -> None:
    if task.id.startswith(QUALIFIED_ID):
        _update_alias(rows, task, exists=True)
    elif not is_generated_at(task.id, submitted_at):  # no other task shares an id that was just generated
        _record_plain_id(rows, task)


def remove_task(rows: TaskRows, task: Task) -> None:
    if task.id.startswith(QUALIFIED_ID):
        _update_alias(rows, task, exists=False)


def _update_alias(rows: TaskRows, task: Task, *, exists: bool) -> None:
    """Record that a task with a qualified id now exists, or no longer does."""
    plain_id = asked_id(task.id)  # strips the qualifier
    # The ids of messages and failure handlers may look qualified, but they replace no id that a submitter chose.
    if is_subscription(task.queue) or task.id != qualified(task.queue, plain_id):
        return

    summary_row = _ALIASES + plain_id.encode()
    queue_row = summary_row + b"\0" + task.queue.encode()
    summary = _Summary.decode(rows.get(summary_row))
    if exists:
        rows.put(queue_row, b"")
        summary.task_count += 1
    else:
        rows.put(queue_row, None)  # None deletes
        summary.task_count -= 1

    plain_id_queue = queue_of(rows, plain_id)
    if plain_id_queue is not None:
        summary.add_plain_id_queue(plain_id_queue)
    rows.put(summary_row, summary.encode() if summary.task_count else None)


def _record_plain_id(rows: TaskRows, task: Task) -> None:
    """Record which queue has a plain id, if that id is an alias of other tasks."""
    if is_subscription(task.queue):
        return
    summary_row = _ALIASES + task.id.encode()
    if value := rows.get(summary_row):
        summary = _Summary.decode(value)
        summary.add_plain_id_queue(task.queue)
        rows.put(summary_row, summary.encode())
