"""Which permissions the requests of KV need. The check for an operation is the same at every level of a txn.

A put needs WRITE for its key, and READ too if it asks for the previous value. The same holds for a delete and its whole
range. A compare reveals something about its keys, so it needs READ. Both branches of a txn are checked, so that a
refusal does not reveal which one would have been taken.

An increment returns the value, so it needs WRITE and READ. Setting a TTL needs WRITE, and reading one needs READ.
An append needs both for its stream's version key, and for every key that an event of the stream can have.

A put with a lease also needs WRITE for every key already attached to that lease. That depends on the state and is
checked by kvstore/store/state/auth.py. A signal needs WRITE for its task's queue, which also depends on the state
(state/tasks/commands/signals.py).

Each `refuse_*` returns the reason for a refusal, or None if the request is allowed.
"""

from kvstore.auth.table import AuthTable, Identity
from kvstore.common.streams import event_range, version_key
from kvstore.common.transactions import AnyOp, AnyPut, AnyTxn
from kvstore.errors import KvError
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.pb.rpc_pb2 import DeleteRangeRequest


def refuse_put(table: AuthTable, who: Identity, request: AnyPut) -> KvError | None:
    refused = table.refuse_write(who, request.key)
    if refused is None and request.prev_kv:
        refused = table.refuse_read(who, request.key)
    return refused


def refuse_delete_range(table: AuthTable, who: Identity, request: DeleteRangeRequest) -> KvError | None:
    refused = table.refuse_write(who, request.key, request.range_end)
    if refused is None and request.prev_kv:
        refused = table.refuse_read(who, request.key, request.range_end)
    return refused


def refuse_txn(table: AuthTable, who: Identity, request: AnyTxn) -> KvError | None:
    if refused := table.refuse_stale(who):  # a stale identity is refused even if the txn touches no key
        return refused
    for compare in request.compare:
        if refused := table.refuse_read(who, compare.key, compare.range_end):
            return refused
    for branch in (request.success, request.failure):
        for op in branch:
            if refused := refuse_op(table, who, op):
                return refused
    return None


def refuse_op(table: AuthTable, who: Identity, op: AnyOp) -> KvError | None:
    kind = op.WhichOneof("request")
    if kind == "request_range":
        return table.refuse_read(who, op.request_range.key, op.request_range.range_end)
    if kind == "request_put":
        return refuse_put(table, who, op.request_put)
    if kind == "request_delete_range":
        return refuse_delete_range(table, who, op.request_delete_range)
    if kind == "request_txn":
        return refuse_txn(table, who, op.request_txn)
    if isinstance(op, KeysOp):
        return _refuse_keys_op(table, who, op)
    return None


def _refuse_append(table: AuthTable, who: Identity, stream: bytes) -> KvError | None:
    for key, range_end in (event_range(stream), (version_key(stream), b"")):
        if refused := table.refuse_write(who, key, range_end) or table.refuse_read(who, key, range_end):
            return refused
    return None


def _refuse_keys_op(table: AuthTable, who: Identity, op: KeysOp) -> KvError | None:
    if op.HasField("request_increment"):
        key = op.request_increment.key
        return table.refuse_write(who, key) or table.refuse_read(who, key)
    if op.HasField("request_append"):
        return _refuse_append(table, who, op.request_append.stream)
    if op.HasField("request_signal"):
        return table.refuse_user(who)
    if op.HasField("request_expire"):
        return table.refuse_write(who, op.request_expire.key)
    return table.refuse_read(who, op.request_time_to_live.key)
