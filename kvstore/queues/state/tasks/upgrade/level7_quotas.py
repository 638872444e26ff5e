"""The further rules for quotas of queues that only feature level 7 has.

At that level a quota counts all that its queues store, finished tasks included. Running tasks keep adding results,
workflow steps and follow-up tasks to a full queue, so they are *throttled*: they get the error of a rate limit, and
their workers try again later. For example, with a quota of 10 MB:

    up to 20 MB   running tasks are not throttled
    above 20 MB   they are throttled, except each worker's oldest attempt in the queue, so that some work still finishes
    above 30 MB   the oldest attempts are throttled too

At any other level, the functions of this module refuse nothing.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from kvstore.common import levels
from kvstore.common.reserved import QUEUE_KEYS
from kvstore.errors import rate_limited
from kvstore.pb.tasks_pb2 import Task, TaskCommand, TaskCompleteRequest, TaskFailRequest
from kvstore.queues.state.tasks.ledger.index import TASK_BYTES
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.options import queues_of
from kvstore.queues.state.tasks.reads import queue_of
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.quotas import QuotaChanges
from kvstore.store.state.prefix_quotas import RETRY_MS, Limit, backlog_limit, shown_prefix

# Multiples of a quota's limit.
SOFT_LIMIT_FACTOR: Final = 2
HARD_LIMIT_FACTOR: Final = 3

_SMALL_RESULT_BYTES: Final = TASK_BYTES  # a result no larger than a task's fixed overhead does not count as growth
_SHORT_ERROR_LENGTH: Final = 200  # how much of an error is stored while its queue is throttled


def _has_level7_rules(lifecycle: Lifecycle) -> bool:
    """The rules begin once level 7 has measured the usage of all queues, and end with level 8."""
    is_usage_known = lifecycle.ledger.totals.is_indexed
    return is_usage_known and lifecycle.level < levels.FINISHED_LIMIT


def _is_empty_at_level7(lifecycle: Lifecycle) -> bool:
    """Without any tasks, the usage is known to be 0 even before it has been measured."""
    return lifecycle.level == levels.TASK_INDEX and lifecycle.ledger.totals.bytes == 0


def _is_above(lifecycle: Lifecycle, quotas: QuotaChanges, prefix: bytes, factor: int, added_bytes: int = 0) -> bool:
    """Whether the queues under a quota would hold more than `factor` times its limit, with `added_bytes` more."""
    max_bytes = quotas.quota(prefix).max_bytes
    limits_queue_bytes = max_bytes != 0 and prefix.startswith(QUEUE_KEYS)
    if not limits_queue_bytes:
        return False
    used_bytes = lifecycle.ledger.usage.under(prefix.removeprefix(QUEUE_KEYS))
    return used_bytes + added_bytes > factor * max_bytes


def _first_prefix_above(lifecycle: Lifecycle, group: WriteGroup, queues: Iterable[str], factor: int) -> bytes | None:
    """Return the prefix of a quota that covers one of the queues and holds more than `factor` times its limit."""
    if group.quotas is None or not _has_level7_rules(lifecycle):
        return None
    for queue in sorted(set(queues)):
        for prefix in group.quotas.covering(QUEUE_KEYS + queue.encode()):
            if _is_above(lifecycle, group.quotas, prefix, factor):
                return prefix
    return None


def is_throttled(lifecycle: Lifecycle, group: WriteGroup, queue: str) -> bool:
    return _first_prefix_above(lifecycle, group, [queue], SOFT_LIMIT_FACTOR) is not None


def exceeded_soft_limit(lifecycle: Lifecycle, quotas: QuotaChanges, new_tasks: Sequence[Task]) -> Limit | None:
    """Return the limit of a quota whose queues would be throttled as soon as they had the new tasks, or None."""
    if not (_has_level7_rules(lifecycle) or _is_empty_at_level7(lifecycle)):
        return None

    added_by_prefix: Counter[bytes] = Counter()
    for task in new_tasks:
        for prefix in quotas.covering(QUEUE_KEYS + task.queue.encode()):
            added_by_prefix[prefix] += task.ByteSize() + TASK_BYTES
    for prefix, added_bytes in added_by_prefix.items():
        if _is_above(lifecycle, quotas, prefix, SOFT_LIMIT_FACTOR, added_bytes):
            return backlog_limit(quotas.quota(prefix))
    return None


def throttle(lifecycle: Lifecycle, group: WriteGroup, queues: Iterable[str], factor: int = SOFT_LIMIT_FACTOR) -> None:
    """Count and raise a rate-limit error if a quota of the queues holds more than `factor` times its limit."""
    prefix = _first_prefix_above(lifecycle, group, queues, factor)
    if group.quotas is None or prefix is None:
        return

    group.quotas.count_refusal(prefix)
    limit = group.quotas.quota(prefix).max_bytes
    # The text names the soft limit, which is exceeded with either factor.
    reason = f"the tasks of {shown_prefix(prefix)} have more than twice its quota of {limit} bytes"
    raise rate_limited(f"{reason}; raise the quota, or delete tasks", RETRY_MS)


def enforce(lifecycle: Lifecycle, group: WriteGroup, command: TaskCommand) -> None:
    """Raise KvError if the command is throttled. A failure report always passes, but its error may be shortened."""
    if not _has_level7_rules(lifecycle):
        return
    if command.HasField("complete"):
        _throttle_completion(lifecycle, group, command.complete)
    elif command.HasField("retry"):
        _throttle_retry(lifecycle, group, command.retry.id)
    elif command.HasField("fail"):
        _shorten_error(lifecycle, group, command.fail)


def _throttle_retry(lifecycle: Lifecycle, group: WriteGroup, task_id: str) -> None:
    """Retrying a workflow run adds an entry to its journal. Retrying any other task adds nothing."""
    has_journal = lifecycle.journals.head(task_id) is not None
    if has_journal:
        queue = queue_of(lifecycle.rows, task_id) or ""  # None only if the task does not exist
        throttle(lifecycle, group, [queue])


def _throttle_completion(lifecycle: Lifecycle, group: WriteGroup, completion: TaskCompleteRequest) -> None:
    """Throttle a completion or a workflow step that would add tasks or data to a full queue. Raises KvError."""
    attempt = lifecycle.ledger.running.get(completion.token)
    if attempt is None or attempt.task_id != completion.id:
        return  # the fencing token is stale or another task's, so the request adds nothing

    growing_queues = queues_of(completion.tasks)
    counts_towards_usage = bool(attempt.listing)  # only the tasks in the task index have a listing
    if counts_towards_usage and _stores_data(completion):
        growing_queues.append(attempt.queue)
    if _first_prefix_above(lifecycle, group, growing_queues, SOFT_LIMIT_FACTOR) is None:
        return  # the usual case, which need not search the worker's attempts

    factor = HARD_LIMIT_FACTOR if _is_oldest_attempt(lifecycle, completion.token) else SOFT_LIMIT_FACTOR
    throttle(lifecycle, group, growing_queues, factor)


def _stores_data(completion: TaskCompleteRequest) -> bool:
    records_step = completion.checkpoint.HasField("entry")
    return records_step or len(completion.result) > _SMALL_RESULT_BYTES


def _is_oldest_attempt(lifecycle: Lifecycle, token: int) -> bool:
    """Whether a running attempt is its worker's oldest in its queue. Older attempts have lower fencing tokens."""
    attempt = lifecycle.ledger.running[token]
    worker = lifecycle.ledger.workers[attempt.holder]
    tokens_in_queue = (other_token for other_token, other in worker.attempts.items() if other.queue == attempt.queue)
    return all(token <= other_token for other_token in tokens_in_queue)


def _shorten_error(lifecycle: Lifecycle, group: WriteGroup, failure: TaskFailRequest) -> None:
    """Shorten the error text in the request itself, if the attempt's queue is throttled."""
    attempt = lifecycle.ledger.running.get(failure.token)
    if attempt is None or len(failure.error) <= _SHORT_ERROR_LENGTH:
        return
    if is_throttled(lifecycle, group, attempt.queue):
        failure.error = f"(cut, because the queue is far above its quota) {failure.error[-_SHORT_ERROR_LENGTH:]}"
