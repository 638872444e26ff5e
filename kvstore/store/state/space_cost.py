"""How much of the space quota a request needs, by etcd's estimates (server/storage/quota.go)."""

from typing import Final

from kvstore.common.streams import event_key, version_key
from kvstore.common.transactions import AnyOp, AnyTxn, txn_of
from kvstore.pb.keys_pb2 import AppendRequest, KeysOp
from kvstore.pb.tasks_pb2 import TaskCommand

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
    key_cost = PUT_OVERHEAD + len(event_key(request.stream, 0))
    events_cost = sum([key_cost + len(event) for event in request.events])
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
