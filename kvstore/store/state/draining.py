"""Recognises the writes that a subscriber needs to drain its backlog. Quotas exempt them, or no backlog could shrink.

An ordered subscriber processes messages one at a time, and keeps its *progress* in three keys under SUBSCRIPTION_KEYS.
For a subscription named `mail`, they are:

    mail                its offset: the (revision, position in that revision) of the last processed message
    mail/1f3a           a lock; each subscriber that competes for the subscription has one, named by its lease in hex
    mail<tab>attempts   its failed attempts at the current message

There are three exemptions:

    is_progress            a put of such a key may exceed the quota of its prefix
    acknowledges_message   a txn that consumes a message may publish under a prefix whose backlog is full
    only_progress          a txn that stores only progress is applied although the store is full

Subscriptions are looked up by the name of their task queue, which is SUBSCRIPTION_QUEUE followed by their own name.
"""

from typing import Final

from kvstore.common import levels
from kvstore.common.queues.offsets import decode_offset
from kvstore.common.reserved import SUBSCRIPTION_KEYS, SUBSCRIPTION_QUEUE
from kvstore.common.transactions import AnyOp, AnyPut, AnyTxn, all_ops
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.quotas import QuotaTable
from kvstore.store.state.space_cost import op_cost
from kvstore.store.state.subscribed_keys import may_read

OFFSET_BYTES_MAX: Final = 32
LOCK_BYTES_MAX: Final = 300  # room for a host name and a process id
ATTEMPTS_BYTES_MAX: Final = 50_000  # room for the longest error text, escaped for JSON
_ATTEMPTS_SUFFIX: Final = "\tattempts"
_BEFORE_ALL_MESSAGES: Final[tuple[int, int]] = (0, 0)  # the offset of a subscription that has none stored


def is_progress(table: QuotaTable, feature_level: int, put: AnyPut) -> bool:
    """Whether a put records the progress of an ordered subscriber."""
    if feature_level < levels.TRANSACTIONS or not put.key.startswith(SUBSCRIPTION_KEYS):
        return False
    name = _subscription_name(put)
    if name is None:
        return False
    subscription = table.subscriptions().get(SUBSCRIPTION_QUEUE + name)
    return subscription is not None and subscription.is_ordered


def _subscription_name(put: AnyPut) -> str | None:
    """Return the name in the key of a lock, an attempt counter or an offset. Returns None for any other put.

    The values must be small, so that these keys are of little use for storing data beyond a quota.
    """
    key = put.key.removeprefix(SUBSCRIPTION_KEYS).decode(errors="surrogateescape")
    value_bytes = len(put.value)
    if put.lease:
        lease_suffix = f"/{put.lease:x}"
        is_lock = key.endswith(lease_suffix) and value_bytes <= LOCK_BYTES_MAX
        return key.removesuffix(lease_suffix) if is_lock else None
    if "\t" in key:
        is_counter = key.endswith(_ATTEMPTS_SUFFIX) and value_bytes <= ATTEMPTS_BYTES_MAX
        return key.removesuffix(_ATTEMPTS_SUFFIX) if is_counter else None
    is_offset = value_bytes <= OFFSET_BYTES_MAX and decode_offset(put.value) is not None
    return key if is_offset else None


def advanced_subscription(group: WriteGroup, ops: list[AnyOp]) -> Subscription | None:
    """Return the subscription whose offset a txn moves forward, if any. That put must be the first operation."""
    if not ops:
        return None
    put = ops[0].request_put
    if not is_progress(group.store.quotas, group.feature_level, put):
        return None
    # Use the whole key as the subscription's name. The offset key `mail` then matches a subscription, but the lock key
    # `mail/1f3a` does not.
    name = put.key.removeprefix(SUBSCRIPTION_KEYS).decode()
    subscription = group.store.quotas.subscriptions().get(SUBSCRIPTION_QUEUE + name)
    if subscription is not None and _moves_forward(group, put):
        return subscription
    return None


def _moves_forward(group: WriteGroup, put: AnyPut) -> bool:
    """Whether a put raises the offset in its key, but not beyond the current revision."""
    new_offset = decode_offset(put.value)
    if new_offset is None:
        return False
    old_offset = _BEFORE_ALL_MESSAGES
    stored = group.get_latest(put.key)
    if stored is not None:
        old_offset = decode_offset(KeyValue.FromString(stored).value) or _BEFORE_ALL_MESSAGES
    first_future_offset = (group.current_revision + 1, 0)
    return old_offset < new_offset < first_future_offset


def acknowledges_message(group: WriteGroup, prefix: bytes, ops: list[AnyOp], completed_queue: str | None) -> bool:
    """Whether a txn acknowledges a message for a subscription that reads the prefix.

    A consumer group acknowledges by completing a task, and an ordered subscriber by advancing its offset.
    `completed_queue` is the queue of the task that the txn completes, if it completes one.
    """
    if completed_queue:
        subscription = group.store.quotas.subscriptions().get(completed_queue)
    else:
        subscription = advanced_subscription(group, ops)
    return subscription is not None and may_read(subscription, prefix)


def only_progress(table: QuotaTable, feature_level: int, txn: AnyTxn | None) -> bool:
    """Whether every write in the txn that needs space is a progress update of an ordered subscriber."""
    if txn is None:
        return False
    writes = (op for op in all_ops(txn) if op_cost(op) > 0)
    return all(is_progress(table, feature_level, op.request_put) for op in writes)
