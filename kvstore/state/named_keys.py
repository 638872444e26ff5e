"""Lists the keys that requests name, so that apply can have them fetched from the disk beforehand."""

from typing import Final

from kvstore.pb.command_pb2 import Request
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.state.checks import AnyOp, single_key

_KEYS_MAX: Final = 4096  # looking at so many takes about 10 ms


def named_keys(requests: list[Request]) -> list[bytes]:
    """Return the keys that these requests may read or change, and the first key of each range."""
    keys: list[bytes] = []
    for request in requests:
        keys += (request.put.key, request.delete_range.key)
        if request.HasField("txn"):
            keys += [compare.key for compare in request.txn.compare]
            for op in [*request.txn.success, *request.txn.failure]:
                keys += _keys_of(op)
        elif request.HasField("keys"):
            keys += _keys_of(request.keys)
        if len(keys) > _KEYS_MAX:
            break
    return [key for key in keys if key][:_KEYS_MAX]


def _keys_of(op: AnyOp) -> list[bytes]:
    if not op.HasField("request_txn"):
        key = op.request_put.key or op.request_range.key or op.request_delete_range.key
        return [single_key(op) if not key and isinstance(op, KeysOp) else key]
    keys = [compare.key for compare in op.request_txn.compare]
    for branch in (op.request_txn.success, op.request_txn.failure):
        for inner in branch:
            keys += _keys_of(inner)
    return keys
