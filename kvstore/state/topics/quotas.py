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
from kvstore.pb.tasks_pb2 import TaskCommand
from kvstore.state.prefix_quotas import RETRY_MS, backlog_limit, is_backlog_full, refusal, shown_prefix
from kvstore.state.tasks.admission.permissions import permission_key
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.tables.consumer_groups import is_subscription
from kvstore.state.tasks.tables.index import TASK_BYTES

SHORT_ERROR_LENGTH: Final = 200  # how much of an error is stored while a quota is exceeded
_QUEUES: Final = SUBSCRIPTION_QUEUE.encode()


def limits_of(quotas: QuotaChanges, queue: str) -> list[PrefixQuota]:
    """Return the quotas that limit the bytes of a subscription's queue."""
    found = map(quotas.quota, quotas.covering(permission_key(queue)))
    return [quota for quota in found if quota.max_bytes and quota.prefix.startswith(SUBSCRIPTION_KEYS)]


def dead_letter_bytes(ledger: Ledger, prefix: bytes) -> int:
    return ledger.usage.under(_QUEUES + prefix.removeprefix(SUBSCRIPTION_KEYS))


async def backlogs(ledger: Ledger, prefixes: frozenset[bytes], budget: Budget) -> dict[bytes, int]:
    """Return the size of each prefix's dead letters, plus TASK_BYTES for each subscription and queued message."""
    sizes = {prefix: dead_letter_bytes(ledger, prefix) for prefix in prefixes}
    lengths = {len(prefix) for prefix in prefixes}
    for queue in [ledger.queues[name] for name in ledger.sources] if prefixes else ():
        key = permission_key(queue.name)
        row = queue.row
        for prefix in prefixes & {key[:length] for length in lengths}:
            sizes[prefix] += TASK_BYTES * (1 + row.waiting + row.behind + row.delayed + queue.running)
        await budget.pause_if_spent()
    return sizes


def exceeded(ledger: Ledger, limits: list[PrefixQuota], added: int = 0) -> PrefixQuota | None:
    """Return a quota whose limit the dead letters exceed, with `added` more bytes."""
    return next((one for one in limits if dead_letter_bytes(ledger, one.prefix) + added > one.max_bytes), None)


def check_command(ledger: Ledger, quotas: QuotaChanges, command: TaskCommand) -> None:
    """Raises KvError."""
    if command.HasField("set_subscription"):
        queue = SUBSCRIPTION_QUEUE + command.set_subscription.subscription.name
        for quota in limits_of(quotas, queue) if queue not in ledger.sources else ():
            if is_backlog_full(quota):
                raise refusal(quotas, backlog_limit(quota))
    elif command.HasField("add_dead_letter"):
        if full := exceeded(ledger, limits_of(quotas, SUBSCRIPTION_QUEUE + command.add_dead_letter.name)):
            quotas.count_refusal(full.prefix)
            reason = f"the dead letters of {shown_prefix(full.prefix)} exceed its quota of {full.max_bytes} bytes"
            raise rate_limited(f"{reason}; retry or delete them, or raise the quota", RETRY_MS)
    elif len(command.complete.result) > TASK_BYTES and (held := ledger.held.get(command.complete.token)):
        # The outcome of a message is kept for a minute, and is not counted.
        if is_subscription(held.queue) and limits_of(quotas, held.queue):
            raise quota_exceeded(f"under a quota, the result of a message may have {TASK_BYTES} bytes")
    elif len(error := command.fail.error) > SHORT_ERROR_LENGTH and (held := ledger.held.get(command.fail.token)):
        # The errors of messages that await a retry are not counted, so assume that all are as long as this one.
        waiting = ledger.queues[held.queue].row.delayed * len(error.encode())
        if is_subscription(held.queue) and exceeded(ledger, limits_of(quotas, held.queue), waiting):
            command.fail.error = f"(cut, because the subscription is above its quota) {error[-SHORT_ERROR_LENGTH:]}"
