"""Tells whether an operation of a transaction uses a key.

As in etcd, an operation covers its `key` alone, or the keys from `key` up to but not including `range_end`.
"""

from typing import Any, Final

from kvstore.client import txn as ops
from kvstore.client.durations import InvalidOption
from kvstore.common.streams import belongs_to
from kvstore.common.transactions import AnyPut, AnyTxn, all_ops, appends_in
from kvstore.pb.keys_pb2 import AppendRequest, IncrementRequest, KeysOp, SignalRequest
from kvstore.pb.rpc_pb2 import DeleteRangeRequest

_OPEN_END: Final = b"\0"  # as a `range_end`: all keys from the first one on


def uses_key(operation: Any, key: bytes) -> bool:
    """Return whether an operation, or one that is nested in it, may read or write the key."""
    if isinstance(operation, AnyTxn):
        return any(uses_key(_request_of(op), key) for op in all_ops(operation))
    if isinstance(operation, SignalRequest):
        return False
    if isinstance(operation, AppendRequest):
        return belongs_to(operation.stream, key)
    if key == operation.key:
        return True
    if key < operation.key:
        return False
    end: bytes = getattr(operation, "range_end", b"")  # empty for a single key
    return key < end or end == _OPEN_END


def _request_of(op: Any) -> object:
    """Return the put, delete or other request that one operation of a transaction wraps."""
    return getattr(op, op.WhichOneof("request") or "")


def may_write(nested: AnyTxn, key: bytes) -> bool:
    """Return whether any branch of a nested transaction changes the key's value."""
    for op in all_ops(nested):
        # The fields of the other kinds of request read as empty messages, whose key is empty.
        if op.request_put.key == key or uses_key(op.request_delete_range, key):
            return True
        if isinstance(op, KeysOp) and op.request_increment.key == key:
            return True
    return any(uses_key(append, key) for append in appends_in(all_ops(nested)))


def refuse_write_in_range(delete: DeleteRangeRequest, write: ops.AnyRequest) -> None:
    """Refuse a put or an increment inside a deleted range."""
    if not isinstance(write, AnyPut | IncrementRequest):
        return
    # No key sorts before _OPEN_END, so a range with an open end is exempt, as it is in etcd.
    if delete.key <= write.key < delete.range_end:
        raise InvalidOption(f"a transaction cannot write {write.key!r:.200} and delete a range that contains it")
