"""Applies the prefix quotas under kvstore/tasks/ to the queues.

Above a quota's limit, new work is refused. Work that is under way goes on, so that the queues can drain, but it may add
steps, results and follow-up tasks without end. So above twice the limit it is *held back*: it gets the error of a rate
limit, after which workers wait and try again instead of failing the attempt. If all attempts waited, none could finish
and become prunable. So each worker's oldest attempt in a queue may use a reserve, up to three times the limit.

Until all tasks are indexed, the usage is what the leader has measured (server/maintenance/quota_backlog.py), and
nothing is held back.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from kvstore.common.reserved import QUEUE_KEYS
from kvstore.errors import rate_limited
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import Task, TaskCommand
from kvstore.state.prefix_quotas import backlog_refusal, is_backlog_full, shown_prefix
from kvstore.state.tasks.index import TASK_BYTES
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.options import with_handlers
from kvstore.state.tasks.reads import queue_of

HELD_BACK_SHARE: Final = 2
RESERVE_SHARE: Final = 3
RETRY_MS: Final = 1000
SHORT_ERROR_LENGTH: Final = 200  # how much of an error is stored while its queue is held back


def full_prefix(tasks: Lifecycle, group: WriteGroup, queues: Iterable[str], share: int = 1) -> bytes | None:
    """Return the prefix of a quota that covers one of the queues and holds more than `share` times its limit."""
    quotas, is_exact = group.quotas, tasks.ledger.totals.is_indexed
    if quotas is None or not (is_exact or share == 1):
        return None
    for queue in sorted(set(queues)):
        for prefix in quotas.covering(QUEUE_KEYS + queue.encode()):
            quota = quotas.quota(prefix)
            if not (is_exact and prefix.startswith(QUEUE_KEYS)):
                if share == 1 and is_backlog_full(quota):
                    return prefix
            elif 0 < share * quota.max_bytes < tasks.ledger.usage.under(prefix.removeprefix(QUEUE_KEYS)):
                return prefix
    return None


def queues_of(wanted: Iterable[Task]) -> list[str]:
    return [task.queue for task in with_handlers(wanted)]


def prefix_without_room(tasks: Lifecycle, group: WriteGroup, wanted: Sequence[Task]) -> bytes | None:
    """Return the prefix of a quota that is full, or under which these new tasks would be held back at once."""
    quotas, full = group.quotas, full_prefix(tasks, group, queues_of(wanted))
    is_exact = tasks.ledger.totals.is_indexed or (tasks.has_index and not tasks.ledger.totals.bytes)
    if quotas is None or full is not None or not is_exact:
        return full
    added: Counter[bytes] = Counter()
    for task in wanted:
        for prefix in quotas.covering(QUEUE_KEYS + task.queue.encode()):
            added[prefix] += task.ByteSize() + TASK_BYTES if prefix.startswith(QUEUE_KEYS) else 0
    for prefix, size in added.items():
        limit = HELD_BACK_SHARE * quotas.quota(prefix).max_bytes
        if size and 0 < limit < size + tasks.ledger.usage.under(prefix.removeprefix(QUEUE_KEYS)):
            return prefix
    return None


def check_new(tasks: Lifecycle, group: WriteGroup, wanted: Sequence[Task]) -> None:
    """Check the tasks that a submission would create, and their failure handlers. Raises KvError."""
    if group.quotas is not None and (prefix := prefix_without_room(tasks, group, wanted)) is not None:
        raise backlog_refusal(group.quotas, prefix)


def hold_back(tasks: Lifecycle, group: WriteGroup, queues: Iterable[str], share: int = HELD_BACK_SHARE) -> None:
    """Check the queues to which work that is under way would add. Raises KvError."""
    if group.quotas is not None and (prefix := full_prefix(tasks, group, queues, share)) is not None:
        group.quotas.count_refusal(prefix)
        limit = group.quotas.quota(prefix).max_bytes
        reason = f"the tasks of {shown_prefix(prefix)} have more than twice its quota of {limit} bytes"
        reason += "; raise the quota, or delete tasks"
        raise rate_limited(reason, RETRY_MS)


def growing_queues(tasks: Lifecycle, command: TaskCommand) -> list[str]:
    """Return the queues to which a completion or a step would add more than a small result."""
    wanted = command.complete
    if (held := tasks.ledger.held.get(wanted.token)) is None or held.item != wanted.id:
        return []
    grows = wanted.checkpoint.HasField("entry") or len(wanted.result) > TASK_BYTES
    return queues_of(wanted.tasks) + [held.queue] * (grows and bool(held.listing))


def _is_oldest(tasks: Lifecycle, token: int) -> bool:
    """Whether a running attempt is the oldest that its worker holds in its queue."""
    held = tasks.ledger.held[token]
    others = tasks.ledger.workers[held.holder].held
    return not any(other < token and others[other].queue == held.queue for other in others)


def check_command(tasks: Lifecycle, group: WriteGroup, command: TaskCommand) -> None:
    """Apply the quotas to any command but a submission, which may turn out to be a repeat. Raises KvError."""
    if group.quotas is None or not tasks.ledger.totals.is_indexed:
        return
    if command.HasField("complete"):
        queues = growing_queues(tasks, command)
        if full_prefix(tasks, group, queues, HELD_BACK_SHARE) is not None:
            hold_back(
                tasks, group, queues, RESERVE_SHARE if _is_oldest(tasks, command.complete.token) else HELD_BACK_SHARE
            )
    elif command.HasField("retry") and tasks.journals.head(command.retry.id) is not None:
        hold_back(tasks, group, [queue_of(tasks.rows, command.retry.id) or ""])  # resuming adds to the journal
    elif command.HasField("set_schedule"):
        wanted = command.set_schedule.schedule
        before = tasks.schedules.get(wanted.name)
        if before is None or before.task.queue != wanted.task.queue or before.task.ByteSize() < wanted.task.ByteSize():
            check_new(tasks, group, [wanted.task])
    elif command.HasField("fail") and (held := tasks.ledger.held.get(command.fail.token)) is not None:
        error = command.fail.error
        if len(error) > SHORT_ERROR_LENGTH and full_prefix(tasks, group, [held.queue], HELD_BACK_SHARE) is not None:
            command.fail.error = f"(cut, because the queue is far above its quota) {error[-SHORT_ERROR_LENGTH:]}"
