"""Recognises the writes that an ordered subscriber needs to drain its backlog. No quota refuses these writes.

They are the puts of its offset, its lock and its attempt counter (common/offsets.py). Each must belong to an existing
subscription and be small. A subscription has one offset and one counter, but a lock key for every contender's lease.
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


def is_progress(table: QuotaTable, level: int, put: AnyPut) -> bool:
    """Whether a put records the progress of an ordered subscriber."""
    if level < schema.LEVEL_TRANSACTIONS or not put.key.startswith(SUBSCRIPTION_KEYS):
        return False

    name = put.key.removeprefix(SUBSCRIPTION_KEYS).decode(errors="surrogateescape")
    size = len(put.value)
    if put.lease:
        suffix = f"/{put.lease:x}"
        fits = size <= LOCK_BYTES_MAX
    elif "\t" in name:
        suffix = "\tattempts"
        fits = size <= ATTEMPTS_BYTES_MAX
    else:
        suffix = ""
        fits = size <= OFFSET_BYTES_MAX and decode_offset(put.value) is not None
    if not fits or not name.endswith(suffix):
        return False

    source = table.subscriptions().get(SUBSCRIPTION_QUEUE + name.removesuffix(suffix))
    return source is not None and source.is_ordered


def advanced_queue(group: WriteGroup, ops: list[AnyOp]) -> str:
    """Return the queue of the ordered subscription whose offset the first operation moves forward, or ""."""
    if not ops:
        return ""
    put = ops[0].request_put
    if not is_progress(group.store.quotas, group.feature_level, put):
        return ""
    queue = SUBSCRIPTION_QUEUE + put.key.removeprefix(SUBSCRIPTION_KEYS).decode()
    if queue in group.store.quotas.subscriptions() and _moves_forward(group, put):
        return queue
    return ""


def _moves_forward(group: WriteGroup, put: AnyPut) -> bool:
    """Whether a put raises the offset in its key, but not beyond the current revision."""
    new_offset = decode_offset(put.value)
    if new_offset is None:
        return False
    stored = KeyValue.FromString(group.get_latest(put.key) or b"")
    old_offset = decode_offset(stored.value) or (0, 0)
    return old_offset < new_offset < (group.current_revision + 1, 0)


def drains(group: WriteGroup, prefix: bytes, ops: list[AnyOp], queue: str) -> bool:
    """Whether a txn acknowledges a message for a subscription that reads the prefix.

    A consumer group acknowledges by completing a task of `queue`, and an ordered subscriber by advancing its offset.
    """
    source = group.store.quotas.subscriptions().get(queue or advanced_queue(group, ops))
    return source is not None and may_read(source, prefix)


def only_progress(table: QuotaTable, level: int, txn: AnyTxn | None) -> bool:
    """Whether every write in the txn that needs space is a progress update of an ordered subscriber."""
    if txn is None:
        return False
    writes = (op for op in all_ops(txn) if op_cost(op))
    return all(is_progress(table, level, op.request_put) for op in writes)


def is_draining(group: WriteGroup, request: Request, txn: AnyTxn | None) -> bool:
    """Whether a request helps a subscriber drain its backlog, and is therefore applied despite NOSPACE.

    The member that receives such a request still refuses it once the store has reached twice the quota.
    """
    if request.HasField("task"):
        return request.task.HasField("add_dead_letter") and group.feature_level >= schema.LEVEL_TRANSACTIONS
    return only_progress(group.store.quotas, group.feature_level, txn)
