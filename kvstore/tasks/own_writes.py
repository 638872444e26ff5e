"""Lets a transaction read its own writes before they are committed.

After `put("a", "1")` or `delete("a")`, the value is known without a request. After `increment("a")` alone, the caller
reads the stored value and passes it to `incremented`.

`operations` are all of the transaction's operations in order, and `writes` has the write of each single key.
A key has at most one such write, because `Change` merges them: increments by 1 and by 2 become one increment by 3.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvstore.client import txn as ops
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import NotANumber
from kvstore.pb.keys_pb2 import AppendRequest, IncrementRequest, KeysPutRequest, KeysTxnRequest
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, TxnRequest
from kvstore.tasks.key_use import may_write, uses_key
from kvstore.tasks.merging import Write


class Written(NamedTuple):
    value: bytes | None  # None if the key is deleted


def written_value(operations: Sequence[ops.AnyRequest], writes: Mapping[bytes, Write], key: bytes) -> Written | None:
    """Return the value that the operations give to the key, or None if it depends on the stored value."""
    is_incremented_later = False
    for operation in reversed(operations):
        match operation:
            case IncrementRequest() if operation.key == key:
                is_incremented_later = True
            case PutRequest() | KeysPutRequest() if operation.key == key and not operation.ignore_value:
                return Written(operation.value)  # no increment follows, since `Change` refuses one after a put
            case DeleteRangeRequest() if uses_key(operation, key):
                # An increment can follow the deletion of an open-ended range, and then counts from 0.
                value = incremented(writes, key, stored=None) if is_incremented_later else None
                return Written(value)
            case AppendRequest() if operation.events and uses_key(operation, key):
                raise InvalidOption(f"cannot read {key!r:.200}, because an append may write it; read it before that")
            case TxnRequest() | KeysTxnRequest() if may_write(operation, key):
                raise InvalidOption(f"cannot read {key!r:.200}, because a nested transaction may write it")
    return None


def incremented(writes: Mapping[bytes, Write], key: bytes, stored: bytes | None) -> bytes | None:
    """Return the value after the transaction's increment of the key, if it has one."""
    increment = writes.get(key)
    if not isinstance(increment, IncrementRequest):
        return stored
    try:
        return b"%d" % (int(stored or 0) + increment.by)
    except ValueError:
        raise NotANumber(f"the value of {key!r:.200} is not a decimal integer") from None
