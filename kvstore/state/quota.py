"""How much of the space quota a request needs, by etcd's estimates (server/storage/quota.go)."""

from typing import Final

from kvstore.pb.keys_pb2 import KeysOp, KeysPutRequest, KeysTxnRequest
from kvstore.pb.rpc_pb2 import PutRequest, RequestOp, TxnRequest
from kvstore.pb.tasks_pb2 import TaskCommand

PUT_OVERHEAD: Final = 256  # bytes
LEASE_BYTES: Final = 64


def put_cost(request: PutRequest | KeysPutRequest) -> int:
    return PUT_OVERHEAD + len(request.key) + len(request.value)


def task_cost(request: TaskCommand) -> int:
    """Return the cost of new tasks and of the command's txn. Completing a task frees space, so that costs nothing."""
    wanted = request.submit
    tasks = sum([PUT_OVERHEAD + task.ByteSize() for task in wanted.tasks])
    return tasks + request.add_dead_letter.ByteSize() + max(txn_cost(wanted.txn), txn_cost(request.complete.txn))


def txn_cost(request: TxnRequest | KeysTxnRequest) -> int:
    """The cost of the more expensive branch, whichever is taken: it must depend on nothing but the request.

    etcd ignores nested txns, so they can go on filling a store that is full.
    """
    return max(sum(map(op_cost, request.success)), sum(map(op_cost, request.failure)))


def op_cost(op: RequestOp | KeysOp) -> int:
    """Setting a TTL costs nothing, since it is a way to free space."""
    if isinstance(op, KeysOp) and op.HasField("request_increment"):
        return PUT_OVERHEAD + len(op.request_increment.key)
    if op.HasField("request_put"):
        return put_cost(op.request_put)
    return txn_cost(op.request_txn) if op.HasField("request_txn") else 0
