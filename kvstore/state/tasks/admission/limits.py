"""The limits on the number of queues, workers and schedules. Every member keeps queues and workers in memory.

The member that receives a request checks the limits, and apply checks them again, since many requests may be in flight.

A limit that all share would let one team lock out the others. So from LEVEL_TASK_INDEX on, a team that has only a small
share may go beyond it. For queues and schedules, a team is a prefix with a quota. For workers, it is a user.
"""

from collections import Counter
from itertools import islice
from typing import Final

from kvstore.common.reserved import QUEUE_KEYS, SUBSCRIPTION_KEYS, SUBSCRIPTION_QUEUE
from kvstore.errors import Code, KvError
from kvstore.mvcc.quotas import QuotaChanges
from kvstore.pb.tasks_pb2 import TaskCommand
from kvstore.state.tasks.admission.permissions import is_job_queue, permission_key
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.options import with_handlers
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.schedules import has_schedule

QUEUES_ALL_MAX: Final = 10_000
WORKERS_MAX: Final = 10_000
SCHEDULES_MAX: Final = 10_000
SHARE_PARTS: Final = 10  # a team's share is 1/SHARE_PARTS of a limit


def check_room(
    command: TaskCommand, rows: TaskRows, ledger: Ledger, quotas: QuotaChanges | None = None, user: str = ""
) -> None:
    """Raises KvError if the command would add a queue, a worker or a schedule beyond its limit.

    `quotas` and `user` identify the teams. Without them, nobody has a share.
    """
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
            # The shares reach beyond `has_room_later`, and leave room for the jobs.
            teams = Counter([_team(quotas, queue) for queue in (new if what == "queues" else queues[:1])])
            if 2 * count > 5 * limit or not _has_share(ledger, what, teams, user, limit // SHARE_PARTS):
                raise KvError(Code.INVALID_ARGUMENT, f"kvstore: the limit of {limit} {what} has been reached")


def _team(quotas: QuotaChanges | None, queue: str) -> bytes | None:
    """Return the longest prefix of the queue's name that has a quota, or None."""
    key = permission_key(queue)
    prefix = max(quotas.covering(key), default=b"") if quotas is not None else b""
    if not prefix.startswith((QUEUE_KEYS, SUBSCRIPTION_KEYS)):
        return None
    return queue.encode().removesuffix(key[len(prefix) :])


def _has_share(ledger: Ledger, what: str, added: Counter[bytes | None], user: str, share: int) -> bool:
    """Whether each team stays within its share. Counting stops there, so that a flood of refused requests is cheap."""
    if what == "workers":
        own = (one for one in ledger.workers.values() if one.row.user == user)
        return bool(user) and len(list(islice(own, share))) < share
    for team, count in added.items():
        if team is None:
            return False
        if what == "schedules":
            known = ledger.schedule_counts.under(team)
        else:
            known = len(list(islice((one for one in ledger.queues if one.encode().startswith(team)), share)))
        if known + count > share:
            return False
    return True


def has_room_later(ledger: Ledger, queue: str) -> bool:
    """Whether an already accepted task may use or create its queue. For such tasks the queue limit is doubled."""
    return queue in ledger.queues or len(ledger.queues) < 2 * QUEUES_ALL_MAX
