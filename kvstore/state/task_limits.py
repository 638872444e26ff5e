"""How many queues, workers and schedules there may be. Every member keeps queues and workers in memory.

The member that receives a request checks them, and apply checks them again, since many requests may be under way.
"""

from collections.abc import Iterable
from typing import Final

from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import TaskCommand
from kvstore.state.ledger import Ledger
from kvstore.state.schedules import has_schedule
from kvstore.state.subscriptions import QUEUE as SUBSCRIPTIONS
from kvstore.state.task_reads import queue_of
from kvstore.state.task_rows import TaskRows

QUEUES_ALL_MAX: Final = 10_000
WORKERS_MAX: Final = 10_000
SCHEDULES_MAX: Final = 10_000


def check_room(command: TaskCommand, rows: TaskRows, ledger: Ledger) -> None:
    """Raises KvError if the command would add a queue, a worker or a schedule beyond its limit."""
    kind = command.WhichOneof("command")
    queues: Iterable[str | None] = ()
    if kind in ("submit", "complete"):
        queues = [task.queue for task in getattr(command, kind).tasks]
    elif kind == "work":
        queues = command.work.queues
        if queues and command.work.worker not in ledger.holders:
            _check_count(len(ledger.holders) + 1, WORKERS_MAX, "workers")
    elif kind == "retry":
        queues = [queue_of(rows, command.retry.id)]
    elif kind == "set_queue":
        queues = [command.set_queue.name]
    elif kind == "set_subscription":
        queues = [SUBSCRIPTIONS + command.set_subscription.subscription.name]
    elif kind == "set_schedule":
        schedule = command.set_schedule.schedule
        queues = [schedule.task.queue]
        if not has_schedule(rows, schedule.name):
            _check_count(ledger.totals.schedules + 1, SCHEDULES_MAX, "schedules")
    new = {name for name in queues if name is not None and name not in ledger.queues}
    if new:
        _check_count(len(ledger.queues) + len(new), QUEUES_ALL_MAX, "queues")


def has_room_later(ledger: Ledger, queue: str) -> bool:
    """Whether a task that was accepted earlier may still bring its queue into being. That has a higher limit."""
    return queue in ledger.queues or len(ledger.queues) < 2 * QUEUES_ALL_MAX


def _check_count(count: int, limit: int, what: str) -> None:
    if count > limit:
        raise KvError(Code.INVALID_ARGUMENT, f"kvstore: there may be {limit} {what}, and no more are allowed")
