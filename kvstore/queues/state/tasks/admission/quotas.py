"""Applies the prefix quotas under kvstore/tasks/ to the queues.

A quota refuses new tasks while its backlog is above `max_bytes`, and while the finished tasks that retention may not
prune are above `max_finished_bytes`. It never refuses work that is under way, so its queues can always drain.

A team has the queues under NAME. and under NAME/. If both prefixes have a quota, each counts the backlog of both.
"""

import re
from collections.abc import Container, Sequence
from typing import Final

from kvstore.common import levels
from kvstore.common.reserved import QUEUE_KEYS
from kvstore.pb.quota_pb2 import PrefixQuota
from kvstore.pb.tasks_pb2 import Task, TaskSchedule
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.options import queues_of
from kvstore.queues.state.tasks.upgrade import level7_quotas
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.quotas import QuotaChanges
from kvstore.store.state.prefix_quotas import Limit, backlog_limit, refusal

_TEAM_PREFIX: Final = re.compile(QUEUE_KEYS + rb"[\w-]+[./]")


def sharing_prefixes(prefix: bytes, with_quotas: Container[bytes], level: int) -> list[bytes]:
    """Return the prefixes whose queues count towards the backlog of the quota of `prefix`."""
    if level >= levels.TEAM_BACKLOG and _TEAM_PREFIX.fullmatch(prefix):
        both = [prefix[:-1] + b".", prefix[:-1] + b"/"]
        return [one for one in both if one in with_quotas]
    return [prefix]


def backlog_bytes(ledger: Ledger, quota: PrefixQuota, with_quotas: Container[bytes], level: int) -> int:
    """Return the size of the unfinished tasks, the dead letters and the schedules under a quota of queues."""
    if not ledger.totals.is_indexed:
        # The ledger lacks the usage yet, so use the leader's measurement (queues/space/unindexed_backlogs.py).
        return quota.backlog_bytes
    names = [prefix.removeprefix(QUEUE_KEYS) for prefix in sharing_prefixes(quota.prefix, with_quotas, level)]
    return sum([ledger.usage.under(name) - ledger.finished.under(name) for name in names])


def finished_bytes(ledger: Ledger, quota: PrefixQuota) -> int:
    return ledger.finished.under(quota.prefix.removeprefix(QUEUE_KEYS))


def kept_bytes(ledger: Ledger, quota: PrefixQuota) -> int:
    """Return the size of the finished tasks that retention may not prune."""
    return finished_bytes(ledger, quota) - ledger.usage.prunable_under(quota.prefix.removeprefix(QUEUE_KEYS))


def exceeded_limit(
    lifecycle: Lifecycle, quotas: QuotaChanges, new_tasks: Sequence[Task], own_bytes: int = 0
) -> Limit | None:
    """Return a limit that leaves no room for these tasks or for their failure handlers.

    `own_bytes` of the backlog are not counted: they are the earlier parts of a group that is submitted in parts.
    """
    for queue in sorted(set(queues_of(new_tasks))):
        for prefix in quotas.covering(QUEUE_KEYS + queue.encode()):
            limit = _exceeded_by_usage(lifecycle, quotas, quotas.quota(prefix), own_bytes)
            if limit is not None:
                return limit
    return level7_quotas.exceeded_soft_limit(lifecycle, quotas, new_tasks)


def _exceeded_by_usage(lifecycle: Lifecycle, quotas: QuotaChanges, quota: PrefixQuota, own_bytes: int) -> Limit | None:
    if not quota.prefix.startswith(QUEUE_KEYS):
        return None
    ledger = lifecycle.ledger
    if quota.max_bytes and backlog_bytes(ledger, quota, quotas.prefixes, lifecycle.level) - own_bytes > quota.max_bytes:
        return backlog_limit(quota)
    if quota.max_finished_bytes and kept_bytes(ledger, quota) > quota.max_finished_bytes:
        return Limit(
            quota.prefix,
            f"{quota.max_finished_bytes} bytes of finished tasks",
            "delete finished tasks, which frees their ids",
        )
    return None


def admit_tasks(lifecycle: Lifecycle, group: WriteGroup, new_tasks: Sequence[Task], own_bytes: int = 0) -> None:
    """Check the tasks that a submission would create. Raises KvError.

    `own_bytes` is as for `exceeded_limit`. It keeps the earlier parts of a group from counting against its later parts.
    """
    if group.quotas is None:
        return
    limit = exceeded_limit(lifecycle, group.quotas, new_tasks, own_bytes)
    if limit is not None:
        raise refusal(group.quotas, limit)


def check_schedule(lifecycle: Lifecycle, group: WriteGroup, schedule: TaskSchedule) -> None:
    """Check a schedule like a new task, unless it replaces one that is at least as large. Raises KvError."""
    if not lifecycle.ledger.totals.is_indexed:
        return  # the usage of the queues is not known yet
    task = schedule.task
    replaced = lifecycle.schedules.get(schedule.name)
    is_new_in_queue = replaced is None or replaced.task.queue != task.queue
    has_grown = replaced is not None and replaced.task.ByteSize() < task.ByteSize()
    if is_new_in_queue or has_grown:
        admit_tasks(lifecycle, group, [task])
