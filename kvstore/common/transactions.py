"""Translates every request that changes keys into a transaction.

A KeysTxnRequest can hold every operation. etcd's TxnRequest has a subset of the same fields, with the same names and
numbers, so the same code reads it without a conversion. Permissions, costs and limits are checked only on the result of
`txn_of`, so they apply alike to a put, a txn, a task's submission and a task's completion.
"""

from collections.abc import Sequence
from typing import Final, TypeAlias

from kvstore.pb.keys_pb2 import AppendRequest, KeysOp, KeysPutRequest, KeysTxnRequest, SignalRequest
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from kvstore.pb.tasks_pb2 import TaskCommand, TaskCompleteRequest, TaskSubmitRequest

TASKS_MAX: Final = 1000  # maximum number of tasks per transaction
PUTS_MAX: Final = 100  # maximum number of puts per call of Keys.PutMany

AnyPut: TypeAlias = PutRequest | KeysPutRequest
AnyOp: TypeAlias = RequestOp | KeysOp
AnyTxn: TypeAlias = TxnRequest | KeysTxnRequest


def txn_of(request: object) -> AnyTxn | None:
    """Return the request as a transaction, or the transaction embedded in it, or None if there is none."""
    if isinstance(request, (TxnRequest, KeysTxnRequest)):
        return request
    if isinstance(request, (PutRequest, DeleteRangeRequest)):
        txn = TxnRequest()
        if isinstance(request, PutRequest):
            txn.success.add(request_put=request)
        else:
            txn.success.add(request_delete_range=request)
        return txn
    if isinstance(request, KeysOp):
        return request.request_txn if request.HasField("request_txn") else KeysTxnRequest(success=[request])
    if isinstance(request, TaskCommand):
        request = request.submit if request.HasField("submit") else request.complete
    if isinstance(request, (TaskSubmitRequest, TaskCompleteRequest)):
        if request.HasField("keys_txn"):
            return request.keys_txn
        if request.HasField("txn"):
            return request.txn
    return None


def all_ops(txn: AnyTxn | None) -> list[AnyOp]:
    """Return the operations of both branches in order, with each nested txn replaced by its own operations."""
    ops: list[AnyOp] = []
    if txn is not None:
        for branch in (txn.success, txn.failure):
            for op in branch:
                if op.HasField("request_txn"):
                    ops += all_ops(op.request_txn)
                else:
                    ops.append(op)
    return ops


def keeps_ttl(txn: AnyTxn | None) -> bool:
    """Whether any put in the txn sets `keep_ttl`."""
    if not isinstance(txn, KeysTxnRequest):
        return False
    return any(isinstance(op, KeysOp) and op.request_put.keep_ttl for op in all_ops(txn))


def appends_in(ops: Sequence[AnyOp]) -> list[AppendRequest]:
    if not ops or not isinstance(ops[0], KeysOp):  # all operations of a txn have one type, and etcd's has no appends
        return []
    return [op.request_append for op in ops if isinstance(op, KeysOp) and op.HasField("request_append")]


def conditions_of(txn: AnyTxn | None) -> list[bytes]:
    """Return the txn's compares and the versions that its appends expect, encoded so that two txns can be compared."""
    if txn is None:
        return []
    conditions = [compare.SerializeToString() for compare in txn.compare]
    for append in appends_in(all_ops(txn)):
        if append.HasField("expected"):
            conditions.append(AppendRequest(stream=append.stream, expected=append.expected).SerializeToString())
    return conditions


def signals_in(ops: Sequence[AnyOp]) -> list[SignalRequest]:
    return [op.request_signal for op in ops if isinstance(op, KeysOp) and op.HasField("request_signal")]


def has_signals(txn: AnyTxn | None) -> bool:
    """Whether the txn may send a signal."""
    return isinstance(txn, KeysTxnRequest) and bool(signals_in(all_ops(txn)))
