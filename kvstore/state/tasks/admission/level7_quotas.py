"""The further rules for quotas of queues that only feature level 7 has. They stay so that its logs replay unchanged.

At that level a quota counts all that its queues store, because finished tasks are not counted separately. Above twice
the limit, work that is under way is *held back* with the error of a rate limit. Each worker's oldest attempt in a queue
may go on up to three times the limit. At any other level, the functions of this module refuse nothing.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from kvstore.common.reserved import QUEUE_KEYS
from kvstore.errors import rate_limited
from kvstore.mvcc.quotas import QuotaChanges
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import Task, TaskCommand, TaskCompleteRequest, TaskFailRequest
from kvstore.state.prefix_quotas import RETRY_MS, Limit, backlog_limit, shown_prefix
from kvstore.state.tasks.ledger.index import TASK_BYTES
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.options import queues_of
from kvstore.state.tasks.reads import queue_of

# Multiples of a quota's limit.
HELD_BACK_SHARE: Final = 2  # above this, work that is under way is held back
RESERVE_SHARE: Final = 3  # above this, even a worker's oldest attempt is
_SHORT_ERROR_LENGTH: Final = 200  # how much of an error is stored while its queue is held back


def _has_level7_rules(tasks: Lifecycle) -> bool:
    """Whether the usage of the queues is known (from level 7 on), but finished tasks have no limit of their own."""
    return tasks.ledger.totals.is_indexed and not tasks.has_finished_limit


def _is_above(tasks: Lifecycle, quotas: QuotaChanges, prefix: bytes, factor: int, added: int = 0) -> bool:
    """Whether the queues under a quota hold more than `factor` times its limit, with `added` more bytes."""
    limit = factor * quotas.quota(prefix).max_bytes
    if not limit or not prefix.startswith(QUEUE_KEYS):
        return False
    return tasks.ledger.usage.under(prefix.removeprefix(QUEUE_KEYS)) + added > limit


def _full_prefix(tasks: Lifecycle, group: WriteGroup, queues: Iterable[str], factor: int) -> bytes | None:
    """Return the prefix of a quota that covers one of the queues and holds more than `factor` times its limit."""
    if group.quotas is None or not _has_level7_rules(tasks):
        return None
    for queue in sorted(set(queues)):
        for prefix in group.quotas.covering(QUEUE_KEYS + queue.encode()):
            if _is_above(tasks, group.quotas, prefix, factor):
                return prefix
    return None


def is_held_back(tasks: Lifecycle, group: WriteGroup, queue: str) -> bool:
    return _full_prefix(tasks, group, [queue], HELD_BACK_SHARE) is not None


def exceeded_twice(tasks: Lifecycle, quotas: QuotaChanges, new_tasks: Sequence[Task]) -> Limit | None:
    """Return the limit of a quota that would hold more than twice that limit with the new tasks, or None."""
    if tasks.has_finished_limit:
        return None
    totals = tasks.ledger.totals
    is_new_store = tasks.has_index and not totals.bytes
    if not (totals.is_indexed or is_new_store):
        return None  # the usage of the queues is not known yet

    added_by_prefix: Counter[bytes] = Counter()
    for task in new_tasks:
        for prefix in quotas.covering(QUEUE_KEYS + task.queue.encode()):
            added_by_prefix[prefix] += task.ByteSize() + TASK_BYTES
    for prefix, size in added_by_prefix.items():
        if _is_above(tasks, quotas, prefix, HELD_BACK_SHARE, size):
            return backlog_limit(quotas.quota(prefix))
    return None


def hold_back(tasks: Lifecycle, group: WriteGroup, queues: Iterable[str], factor: int = HELD_BACK_SHARE) -> None:
    """Raise a rate-limit error if a quota of one of the queues holds more than `factor` times its limit."""
    prefix = _full_prefix(tasks, group, queues, factor)
    if group.quotas is None or prefix is None:
        return

    group.quotas.count_refusal(prefix)
    limit = group.quotas.quota(prefix).max_bytes
    reason = f"the tasks of {shown_prefix(prefix)} have more than twice its quota of {limit} bytes"
    raise rate_limited(f"{reason}; raise the quota, or delete tasks", RETRY_MS)


def check_command(tasks: Lifecycle, group: WriteGroup, command: TaskCommand) -> None:
    """Hold back a completion, a step or the retry of a run, or cut the error of a failure. Raises KvError."""
    if not _has_level7_rules(tasks):
        return
    if command.HasField("complete"):
        _check_completion(tasks, group, command.complete)
    elif command.HasField("retry") and tasks.journals.head(command.retry.id) is not None:
        hold_back(tasks, group, [queue_of(tasks.rows, command.retry.id) or ""])  # resuming adds to the journal
    elif command.HasField("fail"):
        _cut_error(tasks, group, command.fail)


def _check_completion(tasks: Lifecycle, group: WriteGroup, completion: TaskCompleteRequest) -> None:
    """Hold back a completion or a workflow step that would add tasks or data to a full queue. Raises KvError."""
    attempt = tasks.ledger.running.get(completion.token)
    if attempt is None or attempt.item != completion.id:
        return  # the attempt is no longer running, so the request adds nothing

    queues = queues_of(completion.tasks)
    stores_data = completion.checkpoint.HasField("entry") or len(completion.result) > TASK_BYTES
    counts_towards_quota = bool(attempt.listing)  # only tasks in the index count, and only those have a listing
    if stores_data and counts_towards_quota:
        queues.append(attempt.queue)
    if _full_prefix(tasks, group, queues, HELD_BACK_SHARE) is None:
        return

    worker_attempts = tasks.ledger.workers[attempt.holder].attempts
    tokens_in_queue = (token for token, other in worker_attempts.items() if other.queue == attempt.queue)
    # Fencing tokens increase, so a lower token belongs to an older attempt.
    has_older = any(token < completion.token for token in tokens_in_queue)
    factor = HELD_BACK_SHARE if has_older else RESERVE_SHARE
    hold_back(tasks, group, queues, factor)


def _cut_error(tasks: Lifecycle, group: WriteGroup, failure: TaskFailRequest) -> None:
    """Shorten the error text in the request itself, if the attempt's queue is held back."""
    attempt = tasks.ledger.running.get(failure.token)
    if attempt is None or len(failure.error) <= _SHORT_ERROR_LENGTH:
        return
    if is_held_back(tasks, group, attempt.queue):
        failure.error = f"(cut, because the queue is far above its quota) {failure.error[-_SHORT_ERROR_LENGTH:]}"
