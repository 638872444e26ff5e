"""How much of the space quota a request needs, by etcd's estimates (server/storage/quota.go)."""

from collections import Counter
from typing import Final

from kvstore.common.reserved import TOPIC_KEYS
from kvstore.common.streams import event_key, version_key
from kvstore.common.transactions import AnyOp, AnyTxn, all_ops, has_signals, txn_of
from kvstore.pb.keys_pb2 import AppendRequest, KeysOp, KeysTxnRequest
from kvstore.pb.tasks_pb2 import TaskCommand
from kvstore.store.state.checks import single_key

PUT_OVERHEAD: Final = 256  # bytes
LEASE_BYTES: Final = 64


def task_cost(request: TaskCommand) -> int:
    """Return the space that the command's new tasks, dead letter, copies of messages, journal entry and txn need.

    Completing a task is not charged, because it frees space.
    """
    tasks = sum([PUT_OVERHEAD + task.ByteSize() for task in request.submit.tasks])
    added = request.add_dead_letter.ByteSize() + request.complete.checkpoint.entry.ByteSize()
    copies = sum([len(copy.change) for copy in request.copy.copies]) if request.HasField("copy") else 0
    return tasks + added + copies + txn_cost(txn_of(request))


def txn_cost(request: AnyTxn | None) -> int:
    """Return the cost of the more expensive branch, so that the cost depends only on the request.

    Nested txns count too. etcd ignores them, so in etcd a nested txn can still write to a full store.
    """
    if request is None:
        return 0
    success_cost = sum(map(op_cost, request.success))
    failure_cost = sum(map(op_cost, request.failure))
    return max(success_cost, failure_cost)


def append_cost(request: AppendRequest) -> int:
    """Return the cost of the puts that an append becomes."""
    if not request.events:
        return 0
    event_cost = PUT_OVERHEAD + len(event_key(request.stream, 0))
    events_cost = sum([event_cost + len(event) for event in request.events])
    return events_cost + PUT_OVERHEAD + len(version_key(request.stream))


def op_cost(op: AnyOp) -> int:
    """Return the cost of one operation. Setting a TTL costs nothing, since it is a way to free space."""
    if isinstance(op, KeysOp) and op.HasField("request_increment"):
        return PUT_OVERHEAD + len(op.request_increment.key)
    if isinstance(op, KeysOp) and op.HasField("request_signal"):
        return PUT_OVERHEAD + op.request_signal.ByteSize()
    if isinstance(op, KeysOp) and op.HasField("request_append"):
        return append_cost(op.request_append)
    if op.HasField("request_put"):
        return PUT_OVERHEAD + len(op.request_put.key) + len(op.request_put.value)
    if op.HasField("request_txn"):
        return txn_cost(op.request_txn)
    return 0


def key_cost(txn: AnyTxn | None) -> int:
    """Return the bytes with which a txn counts against the store's quota, and so may raise the NOSPACE alarm.

    A txn with messages, signals or results counts as 0, because the reserve refuses it earlier and without an alarm.
    """
    if message_sizes(txn) or has_signals(txn) or is_under_way(txn):
        return 0
    return txn_cost(txn)


def is_under_way(txn: AnyTxn | None) -> bool:
    return isinstance(txn, KeysTxnRequest) and txn.is_under_way


def message_sizes(txn: AnyTxn | None) -> Counter[bytes]:
    """Return the size of the largest write to each topic key in the txn."""
    messages: Counter[bytes] = Counter()
    for op in all_ops(txn):
        key = op.request_put.key
        if not key:
            key = single_key(op)  # that of an increment or of an operation on a TTL, and otherwise empty
        if key.startswith(TOPIC_KEYS) and op_cost(op):
            messages[key] = max(op_cost(op), messages[key])
    return messages
