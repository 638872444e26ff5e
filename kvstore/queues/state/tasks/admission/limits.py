"""The limits on the number of queues, workers and schedules. Every member keeps queues and workers in memory.

The member that receives a request checks the limits, and apply checks them again, since many requests may be in flight.

With only a shared limit, one team could lock out the others. So from levels.TASK_INDEX on, the limit may be exceeded by
a team that uses only a small share of it. For queues and schedules, a team is a prefix with a quota. For workers, a
team is a user.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from typing import Final

from kvstore.common.reserved import QUEUE_KEYS, SUBSCRIPTION_KEYS, SUBSCRIPTION_QUEUE, permission_key
from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import TaskCommand
from kvstore.queues.state.tasks.admission.permissions import is_job_queue
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.options import queues_of
from kvstore.queues.state.tasks.reads import queue_of
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.schedules import has_schedule
from kvstore.store.state.mvcc.quotas import QuotaChanges

QUEUES_ALL_MAX: Final = 10_000
WORKERS_MAX: Final = 10_000
SCHEDULES_MAX: Final = 10_000
SHARE_PARTS: Final = 10  # a team's share is 1/SHARE_PARTS of a limit

# How far a limit may be exceeded, as a multiple of it.
_ACCEPTED_FACTOR: Final = 2  # by tasks that have already been accepted
_SHARES_FACTOR: Final = 2.5  # by teams within their shares
_JOBS_FACTOR: Final = 3  # by built-in jobs, so that backups still run when users have reached the limit


def check_room(
    command: TaskCommand, rows: TaskRows, ledger: Ledger, quotas: QuotaChanges | None = None, user: str = ""
) -> None:
    """Raises KvError if the command would add a queue, a worker or a schedule beyond its limit.

    `quotas` and `user` identify the teams. Without them, nobody has a share.
    """
    kind = command.WhichOneof("command")
    queues = _queues_used(command, kind, rows)
    if not queues:
        return

    if kind == "work" and command.work.worker not in ledger.workers:
        has_share = partial(_has_worker_share, ledger, user)
        _check_limit("workers", len(ledger.workers) + 1, WORKERS_MAX, queues, has_share)

    if kind == "set_schedule" and not has_schedule(rows, command.set_schedule.schedule.name):
        has_share = partial(_has_schedule_share, ledger, quotas, queues[0])
        _check_limit("schedules", ledger.totals.schedules + 1, SCHEDULES_MAX, queues, has_share)

    new_queues = {name for name in queues if name not in ledger.queues}
    if new_queues:
        has_share = partial(_has_queue_share, ledger, quotas, new_queues)
        _check_limit("queues", len(ledger.queues) + len(new_queues), QUEUES_ALL_MAX, queues, has_share)


def _queues_used(command: TaskCommand, kind: str | None, rows: TaskRows) -> list[str]:
    """Return the queues that the command creates unless they exist."""
    queues: list[str] = []
    if kind in ("submit", "complete"):
        queues = queues_of(getattr(command, kind).tasks)
    elif kind == "work":
        queues = list(command.work.queues)
    elif kind == "retry":
        queue = queue_of(rows, command.retry.id)
        if queue is not None:
            queues = [queue]
    elif kind == "set_queue":
        queues = [command.set_queue.name]
    elif kind == "set_subscription":
        queues = [SUBSCRIPTION_QUEUE + command.set_subscription.subscription.name]
    elif kind == "set_schedule":
        queues = queues_of([command.set_schedule.schedule.task])
    return queues


def _check_limit(noun: str, count: int, limit: int, queues: list[str], has_share: Callable[[int], bool]) -> None:
    """Raise KvError unless a command that uses these queues may raise the number of `noun` to `count`.

    `has_share` gets the size of a team's share, and returns whether the command's team stays within it.
    """
    if count <= limit:
        return
    if count <= _JOBS_FACTOR * limit and all(map(is_job_queue, queues)):
        return
    if count <= _SHARES_FACTOR * limit and has_share(limit // SHARE_PARTS):
        return
    raise KvError(Code.INVALID_ARGUMENT, f"kvstore: the limit of {limit} {noun} has been reached")


def _team(quotas: QuotaChanges | None, queue: str) -> bytes | None:
    """Return the longest prefix of the queue's name that has a quota, or None."""
    if quotas is None:
        return None
    key = permission_key(queue)
    # All of these are prefixes of one key, so the greatest is the longest.
    prefix = max(quotas.covering(key), default=b"")
    if not prefix.startswith((QUEUE_KEYS, SUBSCRIPTION_KEYS)):
        return None
    # The permission key and the queue's name differ only in how they begin. So take the part of the key that follows
    # the quota's prefix, and remove that part from the end of the name.
    after_prefix = key[len(prefix) :]
    return queue.encode().removesuffix(after_prefix)


def _has_worker_share(ledger: Ledger, user: str, share: int) -> bool:
    if not user:
        return False
    workers = (worker for worker in ledger.workers.values() if worker.row.user == user)
    return _count_up_to(share, workers) < share


def _has_schedule_share(ledger: Ledger, quotas: QuotaChanges | None, queue: str, share: int) -> bool:
    team = _team(quotas, queue)
    return team is not None and ledger.schedule_counts.under(team) < share


def _has_queue_share(ledger: Ledger, quotas: QuotaChanges | None, new_queues: set[str], share: int) -> bool:
    added_by_team = Counter(_team(quotas, queue) for queue in new_queues)
    for team, added in added_by_team.items():
        if team is None:
            return False
        existing = (name for name in ledger.queues if name.encode().startswith(team))
        if _count_up_to(share, existing) + added > share:
            return False
    return True


def _count_up_to(limit: int, items: Iterable[object]) -> int:
    """Count the items, but stop at the limit, so that a flood of refused requests is cheap."""
    return len(list(islice(items, limit)))


def has_room_later(ledger: Ledger, queue: str) -> bool:
    """Whether an already accepted task may use or create its queue. For such tasks the queue limit is doubled."""
    return queue in ledger.queues or len(ledger.queues) < _ACCEPTED_FACTOR * QUEUES_ALL_MAX
