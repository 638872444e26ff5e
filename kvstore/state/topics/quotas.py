"""Applies the prefix quotas under kvstore/subscriptions/ to the queues of subscriptions. From LEVEL_TASK_INDEX on.

While the dead letters exceed a limit, the subscriptions under it wait: groups get no messages, and ordered subscribers
can add no dead letters. Nothing is lost, since the messages stay in their topics. Queued messages never stop a running
consumer, or an abandoned group could stop the others. They only prevent new subscriptions.
"""

from typing import Final

from kvstore.common.reserved import SUBSCRIPTION_KEYS, SUBSCRIPTION_QUEUE
from kvstore.errors import quota_exceeded, rate_limited
from kvstore.mvcc.quotas import QuotaChanges
from kvstore.mvcc.slices import Budget
from kvstore.pb.quota_pb2 import PrefixQuota
from kvstore.pb.tasks_pb2 import TaskCommand, TaskFailRequest
from kvstore.state.prefix_quotas import RETRY_MS, backlog_limit, is_backlog_full, refusal, shown_prefix
from kvstore.state.tasks.admission.permissions import permission_key
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.ledger.index import TASK_BYTES
from kvstore.state.tasks.tables.consumer_groups import is_subscription

SHORT_ERROR_LENGTH: Final = 200  # how much of an error is stored while a quota is exceeded
_QUEUES: Final = SUBSCRIPTION_QUEUE.encode()


def limits_of(quotas: QuotaChanges, queue: str) -> list[PrefixQuota]:
    """Return the quotas that limit the bytes of a subscription's queue."""
    covering = map(quotas.quota, quotas.covering(permission_key(queue)))
    return [quota for quota in covering if quota.max_bytes and quota.prefix.startswith(SUBSCRIPTION_KEYS)]


def dead_letter_bytes(ledger: Ledger, prefix: bytes) -> int:
    return ledger.usage.under(_QUEUES + prefix.removeprefix(SUBSCRIPTION_KEYS))


async def backlogs(ledger: Ledger, prefixes: frozenset[bytes], budget: Budget) -> dict[bytes, int]:
    """Return the size of each prefix's dead letters, plus TASK_BYTES for each subscription and queued message."""
    if not prefixes:
        return {}
    sizes = {prefix: dead_letter_bytes(ledger, prefix) for prefix in prefixes}
    lengths = {len(prefix) for prefix in prefixes}
    queues = [ledger.queues[name] for name in ledger.subscriptions]
    for queue in queues:
        messages = queue.row.waiting + queue.row.behind + queue.row.delayed + queue.running
        key = permission_key(queue.name)
        # Look up the key's own prefixes, which is cheaper than testing every quota against every queue.
        key_prefixes = {key[:length] for length in lengths}
        for prefix in prefixes & key_prefixes:
            sizes[prefix] += TASK_BYTES * (1 + messages)
        await budget.pause_if_spent()
    return sizes


def first_exceeded_quota(ledger: Ledger, limits: list[PrefixQuota], added: int = 0) -> PrefixQuota | None:
    """Return a quota whose limit the dead letters exceed, with `added` more bytes."""
    for quota in limits:
        if dead_letter_bytes(ledger, quota.prefix) + added > quota.max_bytes:
            return quota
    return None


def check_command(ledger: Ledger, quotas: QuotaChanges, command: TaskCommand) -> None:
    """Raise KvError if a subscription's quota has no room for the command, or cut the error of a failure."""
    if command.HasField("set_subscription"):
        _check_subscription(ledger, quotas, SUBSCRIPTION_QUEUE + command.set_subscription.subscription.name)
    elif command.HasField("add_dead_letter"):
        _check_dead_letter(ledger, quotas, SUBSCRIPTION_QUEUE + command.add_dead_letter.name)
    # For any other type of command, `complete` and `fail` read as empty.
    elif len(command.complete.result) > TASK_BYTES:
        _check_large_result(ledger, quotas, command.complete.token)
    elif len(command.fail.error) > SHORT_ERROR_LENGTH:
        _cut_long_error(ledger, quotas, command.fail)


def _check_subscription(ledger: Ledger, quotas: QuotaChanges, queue: str) -> None:
    if queue in ledger.subscriptions:
        return
    for quota in limits_of(quotas, queue):
        if is_backlog_full(quota):
            raise refusal(quotas, backlog_limit(quota))


def _check_dead_letter(ledger: Ledger, quotas: QuotaChanges, queue: str) -> None:
    quota = first_exceeded_quota(ledger, limits_of(quotas, queue))
    if quota is not None:
        quotas.count_refusal(quota.prefix)
        reason = f"the dead letters of {shown_prefix(quota.prefix)} exceed its quota of {quota.max_bytes} bytes"
        raise rate_limited(f"{reason}; retry or delete them, or raise the quota", RETRY_MS)


def _check_large_result(ledger: Ledger, quotas: QuotaChanges, token: int) -> None:
    attempt = ledger.running.get(token)
    if attempt is None or not is_subscription(attempt.queue):
        return
    # The outcome of a message is kept for a minute without counting towards the quota, so it must be small.
    if limits_of(quotas, attempt.queue):
        raise quota_exceeded(f"under a quota, the result of a message may have {TASK_BYTES} bytes")


def _cut_long_error(ledger: Ledger, quotas: QuotaChanges, failure: TaskFailRequest) -> None:
    attempt = ledger.running.get(failure.token)
    if attempt is None or not is_subscription(attempt.queue):
        return
    # The errors of messages that await a retry are not counted, so assume that all are as long as this one.
    uncounted_bytes = ledger.queues[attempt.queue].row.delayed * len(failure.error.encode())
    if first_exceeded_quota(ledger, limits_of(quotas, attempt.queue), uncounted_bytes):
        failure.error = f"(cut, because the subscription is above its quota) {failure.error[-SHORT_ERROR_LENGTH:]}"
