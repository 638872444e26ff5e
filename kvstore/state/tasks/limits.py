"""The limits on the number of queues, workers and schedules. Every member keeps queues and workers in memory.

The member that receives a request checks the limits, and apply checks them again, since many requests may be in flight.
"""

from typing import Final

from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import TaskCommand
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.options import with_handlers
from kvstore.state.tasks.permissions import is_job_queue
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.schedules import has_schedule

QUEUES_ALL_MAX: Final = 10_000
WORKERS_MAX: Final = 10_000
SCHEDULES_MAX: Final = 10_000


def check_room(command: TaskCommand, rows: TaskRows, ledger: Ledger) -> None:
    """Raises KvError if the command would add a queue, a worker or a schedule beyond its limit."""
    kind = command.WhichOneof("command")
    queues: list[str] = []
    counts: list[tuple[int, int, str]] = []  # (resulting count, limit, what is counted)
    if kind in ("submit", "complete"):
        queues = [task.queue for task in with_handlers(getattr(command, kind).tasks)]
    elif kind == "work":
        queues = list(command.work.queues)
        if queues and command.work.worker not in ledger.workers:
            counts.append((len(ledger.workers) + 1, WORKERS_MAX, "workers"))
    elif kind == "retry" and (queue := queue_of(rows, command.retry.id)) is not None:
        queues = [queue]
    elif kind == "set_queue":
        queues = [command.set_queue.name]
    elif kind == "set_subscription":
        queues = [SUBSCRIPTION_QUEUE + command.set_subscription.subscription.name]
    elif kind == "set_schedule":
        schedule = command.set_schedule.schedule
        queues = [task.queue for task in with_handlers([schedule.task])]
        if not has_schedule(rows, schedule.name):
            counts.append((ledger.totals.schedules + 1, SCHEDULES_MAX, "schedules"))
    if new := {name for name in queues if name not in ledger.queues}:
        counts.append((len(ledger.queues) + len(new), QUEUES_ALL_MAX, "queues"))
    for count, limit, what in counts:
        # Built-in jobs may go up to three times the limit, so that backups still run when users have reached it.
        if count > limit and not (count <= 3 * limit and all(map(is_job_queue, queues))):
            raise KvError(Code.INVALID_ARGUMENT, f"kvstore: the limit of {limit} {what} has been reached")


def has_room_later(ledger: Ledger, queue: str) -> bool:
    """Whether an already accepted task may use or create its queue. For such tasks the queue limit is doubled."""
    return queue in ledger.queues or len(ledger.queues) < 2 * QUEUES_ALL_MAX
