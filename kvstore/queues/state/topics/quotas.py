"""Applies the prefix quotas under kvstore/subscriptions/ to the queues of subscriptions. From levels.TASK_INDEX on.

A quota's `max_bytes` is compared with two different sizes:

- The *dead letters* of the subscriptions under its prefix. While these exceed the limit, the subscriptions wait:
  consumer groups get no messages, and ordered subscribers can add no dead letters. Nothing is lost, since the messages
  stay in their topics.
- The *backlog*, which is the dead letters plus the queued messages. While this exceeds the limit, only new
  subscriptions are refused. If it stopped consumers too, the queue of one abandoned group could stop all other groups.
"""

from typing import Final

from kvstore.common.reserved import SUBSCRIPTION_KEYS, SUBSCRIPTION_QUEUE, permission_key
from kvstore.errors import quota_exceeded, rate_limited
from kvstore.pb.quota_pb2 import PrefixQuota
from kvstore.pb.tasks_pb2 import TaskCommand, TaskFailRequest
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.ledger.index import TASK_BYTES
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.store.state.mvcc.quotas import QuotaChanges
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.prefix_quotas import RETRY_MS, backlog_limit, is_backlog_full, refusal, shown_prefix

SHORT_ERROR_LENGTH: Final = 200  # how much of an error is stored while a quota is exceeded
_QUEUES: Final = SUBSCRIPTION_QUEUE.encode()


def limits_of(quotas: QuotaChanges, queue: str) -> list[PrefixQuota]:
    """Return the quotas that limit the bytes of a subscription's queue."""
    covering = map(quotas.quota, quotas.covering(permission_key(queue)))
    return [quota for quota in covering if quota.max_bytes and quota.prefix.startswith(SUBSCRIPTION_KEYS)]


def dead_letter_bytes(ledger: Ledger, prefix: bytes) -> int:
    """Return the size of the dead letters under a quota. The usage of a subscription's queue counts nothing else."""
    queue_prefix = _QUEUES + prefix.removeprefix(SUBSCRIPTION_KEYS)
    return ledger.usage.under(queue_prefix)


async def backlogs(ledger: Ledger, prefixes: frozenset[bytes], time_slice: Budget) -> dict[bytes, int]:
    """Return the size of each prefix's dead letters, plus TASK_BYTES for each subscription and queued message."""
    if not prefixes:
        return {}
    sizes = {prefix: dead_letter_bytes(ledger, prefix) for prefix in prefixes}
    prefix_lengths = {len(prefix) for prefix in prefixes}
    queues = [ledger.queues[name] for name in ledger.subscriptions]
    for queue in queues:
        queue_bytes = TASK_BYTES + TASK_BYTES * queue.unfinished_count
        key = permission_key(queue.name)
        # Find the quotas that cover the key by cutting it to each length that a quota's prefix has. That is cheaper
        # than testing every quota against every queue.
        key_prefixes = {key[:length] for length in prefix_lengths}
        for prefix in prefixes & key_prefixes:
            sizes[prefix] += queue_bytes
        await time_slice.pause_if_spent()
    return sizes


def first_exceeded_quota(ledger: Ledger, limits: list[PrefixQuota], added_bytes: int = 0) -> PrefixQuota | None:
    """Return the first quota that the dead letters would exceed if they grew by `added_bytes`, or None."""
    for quota in limits:
        if dead_letter_bytes(ledger, quota.prefix) + added_bytes > quota.max_bytes:
            return quota
    return None


def enforce(ledger: Ledger, quotas: QuotaChanges, command: TaskCommand) -> None:
    """Raise KvError if a subscription's quota has no room for the command.

    The report of a failure is never refused. Instead, a long error text is shortened in the command itself.
    """
    kind = command.WhichOneof("command")
    if kind == "set_subscription":
        _admit_subscription(ledger, quotas, SUBSCRIPTION_QUEUE + command.set_subscription.subscription.name)
    elif kind == "add_dead_letter":
        _admit_dead_letter(ledger, quotas, SUBSCRIPTION_QUEUE + command.add_dead_letter.name)
    elif kind == "complete" and len(command.complete.result) > TASK_BYTES:
        _admit_large_result(ledger, quotas, command.complete.token)
    elif kind == "fail" and len(command.fail.error) > SHORT_ERROR_LENGTH:
        _shorten_error_if_full(ledger, quotas, command.fail)


def _admit_subscription(ledger: Ledger, quotas: QuotaChanges, queue: str) -> None:
    if queue in ledger.subscriptions:
        return  # an existing subscription may always be changed
    for quota in limits_of(quotas, queue):
        if is_backlog_full(quota):
            raise refusal(quotas, backlog_limit(quota))


def _admit_dead_letter(ledger: Ledger, quotas: QuotaChanges, queue: str) -> None:
    quota = first_exceeded_quota(ledger, limits_of(quotas, queue))
    if quota is not None:
        quotas.count_refusal(quota.prefix)
        reason = f"the dead letters of {shown_prefix(quota.prefix)} exceed its quota of {quota.max_bytes} bytes"
        raise rate_limited(f"{reason}; retry or delete them, or raise the quota", RETRY_MS)


def _admit_large_result(ledger: Ledger, quotas: QuotaChanges, fencing_token: int) -> None:
    attempt = ledger.running.get(fencing_token)
    if attempt is None or not is_subscription(attempt.queue):
        return
    # The outcome of a message is kept for a minute without counting towards the quota, so it must be small.
    if limits_of(quotas, attempt.queue):
        raise quota_exceeded(f"under a quota, the result of a message may have {TASK_BYTES} bytes")


def _shorten_error_if_full(ledger: Ledger, quotas: QuotaChanges, failure: TaskFailRequest) -> None:
    attempt = ledger.running.get(failure.token)
    if attempt is None or not is_subscription(attempt.queue):
        return
    # Each message that awaits a retry stores its last error, but counts towards the quota only once it is a dead
    # letter. Estimate those errors by assuming that each is as long as this error.
    awaiting_retry = ledger.queues[attempt.queue].row.delayed
    uncounted_bytes = awaiting_retry * len(failure.error.encode())
    if first_exceeded_quota(ledger, limits_of(quotas, attempt.queue), uncounted_bytes) is not None:
        failure.error = f"(cut, because the subscription is above its quota) {failure.error[-SHORT_ERROR_LENGTH:]}"
