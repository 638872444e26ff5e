"""Recognises the writes that a subscriber needs to drain its backlog. Quotas exempt them, or no backlog could shrink.

An ordered subscriber processes messages one at a time, and keeps its *progress* in three keys under SUBSCRIPTION_KEYS:

    NAME                its offset: the (revision, position in that revision) of the last processed message
    NAME/LEASE          its lock; each subscriber that competes for the subscription has one, under its lease in hex
    NAME<tab>attempts   its failed attempts at the current message

A put of such a key is exempt only if the subscription exists and the value is small. The definition of a subscription
is found by the name of its task queue, which is SUBSCRIPTION_QUEUE + NAME.
"""

from typing import Final

from kvstore.common.offsets import decode_offset
from kvstore.common.reserved import SUBSCRIPTION_KEYS, SUBSCRIPTION_QUEUE
from kvstore.common.transactions import AnyOp, AnyPut, AnyTxn, all_ops
from kvstore.mvcc import schema
from kvstore.mvcc.quotas import QuotaTable
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.command_pb2 import Request
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.state.space_cost import op_cost
from kvstore.state.topics.selection import may_read

OFFSET_BYTES_MAX: Final = 32
LOCK_BYTES_MAX: Final = 300  # room for a host name and a process id
ATTEMPTS_BYTES_MAX: Final = 50_000  # room for the longest error text, escaped for JSON
_BEFORE_ALL_MESSAGES: Final = (0, 0)  # the offset of a subscription that has none stored


def is_progress(table: QuotaTable, feature_level: int, put: AnyPut) -> bool:
    """Whether a put records the progress of an ordered subscriber."""
    if feature_level < schema.LEVEL_TRANSACTIONS or not put.key.startswith(SUBSCRIPTION_KEYS):
        return False

    relative_key = put.key.removeprefix(SUBSCRIPTION_KEYS).decode(errors="surrogateescape")
    size = len(put.value)
    if put.lease:  # a lock
        suffix = f"/{put.lease:x}"
        is_valid_value = size <= LOCK_BYTES_MAX
    elif "\t" in relative_key:  # an attempt counter
        suffix = "\tattempts"
        is_valid_value = size <= ATTEMPTS_BYTES_MAX
    else:  # an offset
        suffix = ""
        is_valid_value = size <= OFFSET_BYTES_MAX and decode_offset(put.value) is not None
    if not is_valid_value or not relative_key.endswith(suffix):
        return False

    subscription = table.subscriptions().get(SUBSCRIPTION_QUEUE + relative_key.removesuffix(suffix))
    return subscription is not None and subscription.is_ordered


def advanced_queue(group: WriteGroup, ops: list[AnyOp]) -> str:
    """Return the queue of the ordered subscription whose offset the first operation moves forward, or ""."""
    if not ops:
        return ""
    put = ops[0].request_put
    if not is_progress(group.store.quotas, group.feature_level, put):
        return ""
    queue = SUBSCRIPTION_QUEUE + put.key.removeprefix(SUBSCRIPTION_KEYS).decode()
    # Only the key of an offset has no suffix, and so gives the name of an existing queue.
    if queue in group.store.quotas.subscriptions() and _moves_forward(group, put):
        return queue
    return ""


def _moves_forward(group: WriteGroup, put: AnyPut) -> bool:
    """Whether a put raises the offset in its key, but not beyond the current revision."""
    new_offset = decode_offset(put.value)
    if new_offset is None:
        return False
    stored = KeyValue.FromString(group.get_latest(put.key) or b"")
    old_offset = decode_offset(stored.value) or _BEFORE_ALL_MESSAGES
    first_future_offset = (group.current_revision + 1, 0)
    return old_offset < new_offset < first_future_offset


def acknowledges_message(group: WriteGroup, prefix: bytes, ops: list[AnyOp], completed_queue: str) -> bool:
    """Whether a txn acknowledges a message for a subscription that reads the prefix.

    A consumer group acknowledges by completing a task, whose queue is `completed_queue`. If the txn completes no task,
    that is "", and the txn may be that of an ordered subscriber, which acknowledges by advancing its offset.
    """
    queue = completed_queue or advanced_queue(group, ops)
    subscription = group.store.quotas.subscriptions().get(queue)
    return subscription is not None and may_read(subscription, prefix)


def only_progress(table: QuotaTable, feature_level: int, txn: AnyTxn | None) -> bool:
    """Whether every write in the txn that needs space is a progress update of an ordered subscriber."""
    if txn is None:
        return False
    writes = (op for op in all_ops(txn) if op_cost(op) > 0)
    return all(is_progress(table, feature_level, op.request_put) for op in writes)


def is_draining(group: WriteGroup, request: Request, txn: AnyTxn | None) -> bool:
    """Whether a request helps a subscriber drain its backlog, and is therefore applied despite the NOSPACE alarm.

    The member that receives such a request still refuses it once the store has reached twice the quota.
    """
    if request.HasField("task"):
        # A subscriber must be able to dead-letter a failing message, in order to get past it.
        return request.task.HasField("add_dead_letter") and group.feature_level >= schema.LEVEL_TRANSACTIONS
    return only_progress(group.store.quotas, group.feature_level, txn)
