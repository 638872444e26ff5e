"""The rules by which a `Change` merges several writes of one key, which a transaction may write only once.

The later write replaces the earlier one. Its position depends on the operations on the same key `between` the two:

    between          the program's calls                        the transaction
    nothing          put(a, 1), put(b, 1), put(a, 2)            put(a, 2), put(b, 1)
    range deletes    delete(a), delete(a to z), delete(a)       delete(a to z), delete(a)
    expires          put(a, 1), expire(a, 5), put(a, 2, ttl=9)  put(a, 2, ttl=9), expire(a, 9)
    anything else    InvalidOption

`merged_position` applies these rules. Two increments are first added up by `sum_increments`.
"""

from collections.abc import Sequence
from typing import Any, Final, TypeAlias

from kvstore.client import txn as ops
from kvstore.client.durations import Duration, InvalidOption
from kvstore.common.transactions import AnyPut, AnyTxn, all_ops
from kvstore.pb.keys_pb2 import ExpireRequest, IncrementRequest, KeysOp, KeysPutRequest, SignalRequest
from kvstore.pb.rpc_pb2 import DeleteRangeRequest

Write: TypeAlias = AnyPut | DeleteRangeRequest | IncrementRequest  # a write of a single key

_OPEN_END: Final = b"\0"  # as a `range_end`: all keys from the first one on


def uses_key(operation: Any, key: bytes) -> bool:
    """Return whether an operation, or one that is nested in it, may read or write the key."""
    if isinstance(operation, AnyTxn):
        return any(uses_key(_request_of(op), key) for op in all_ops(operation))
    if isinstance(operation, SignalRequest):
        return False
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
    return False


def position_of(operations: Sequence[ops.AnyRequest], write: Write) -> int | None:
    """Return the write's index, or None if the program has removed it from `Change.operations`."""
    for position, operation in enumerate(operations):
        if operation is write:
            return position
    return None


def merged_position(operations: Sequence[ops.AnyRequest], position: int, earlier: Write, later: Write) -> int:
    """Return where the later write goes when it replaces the earlier one at `position`, or raise InvalidOption."""
    between = [operation for operation in operations[position + 1 :] if uses_key(operation, later.key)]
    _check_replaceable(earlier, later)
    if not between:
        return position
    if _can_go_last(later, between):
        return len(operations) - 1
    if _can_move_ahead(earlier, between, later):
        return position
    raise InvalidOption(f"cannot write {later.key!r:.200} again, because another operation uses its earlier write")


def _check_replaceable(earlier: Write, later: Write) -> None:
    """Raise InvalidOption if the earlier write requires something of the stored key that the later one does not."""
    loses_condition = False
    if isinstance(earlier, IncrementRequest):  # an increment, even without bounds, requires a numeric value
        loses_condition = not isinstance(later, IncrementRequest)
    elif isinstance(earlier, AnyPut):  # these options require that the key exists
        loses_condition = earlier.ignore_value or earlier.ignore_lease
    if loses_condition:
        raise InvalidOption(f"the earlier write of {later.key!r:.200} has a condition that would be lost")


def _can_go_last(later: Write, between: Sequence[ops.AnyRequest]) -> bool:
    """Return whether the earlier write can simply be dropped, because range deletes would erase it anyway."""
    if isinstance(later, IncrementRequest):  # it includes the earlier increment, which must not outlive the deletes
        return False
    return all(isinstance(operation, DeleteRangeRequest) for operation in between)


def _can_move_ahead(earlier: Write, between: Sequence[ops.AnyRequest], later: Write) -> bool:
    """Return whether the operations in between cannot tell the later write from the earlier one.

    That holds only for an `expire`, which depends on whether the key exists, but not on its value.
    """
    keeps_existence = isinstance(earlier, DeleteRangeRequest) == isinstance(later, DeleteRangeRequest)
    return keeps_existence and all(isinstance(operation, ExpireRequest) for operation in between)


def inherit_prev_kv(earlier: Write, later: Write) -> None:
    """Let the later write ask for the key's previous value if the earlier one did."""
    if not isinstance(later, IncrementRequest) and getattr(earlier, "prev_kv", False):
        later.prev_kv = True


def needs_stored_key(put: AnyPut, earlier: Write, *, keep_ttl: bool) -> bool:
    """Return whether the put keeps a part of the stored key that the earlier write may have changed."""
    if put.ignore_value or put.ignore_lease:
        return True
    earlier_keeps_ttl = isinstance(earlier, KeysPutRequest) and earlier.keep_ttl
    return keep_ttl and not earlier_keeps_ttl


def override_expires(operations: Sequence[ops.AnyRequest], put: AnyPut, ttl: Duration | None) -> None:
    """Give a merged put's TTL to the `expire` operations that it has moved ahead of, so that they do not undo it."""
    for operation in reversed(operations):
        if operation is put:
            return
        if isinstance(operation, ExpireRequest) and uses_key(operation, put.key):
            operation.CopyFrom(ops.expire(put.key, ttl))


def check_outside(delete: DeleteRangeRequest, write: Write) -> None:
    """Refuse a write inside a deleted range. As in etcd, a range with an open end is exempt."""
    if delete.range_end == _OPEN_END and write.key:  # an empty key is never exempt
        return
    if isinstance(write, AnyPut | IncrementRequest) and delete.key <= write.key < delete.range_end:
        raise InvalidOption(f"a transaction cannot write {write.key!r:.200} and delete a range that contains it")


def sum_increments(first: IncrementRequest, second: IncrementRequest) -> IncrementRequest:
    """Merge two increments that were made with the same options, so that each has a bound only if the other has.

    The bounds are narrowed, so that they also hold for the value between the increments.
    For example, -5 and then +3, each with the minimum 0, become -2 with the minimum 3.
    """
    minimum = None
    maximum = None
    if second.HasField("minimum"):
        minimum = max(first.minimum + second.by, second.minimum)
    if second.HasField("maximum"):
        maximum = min(first.maximum + second.by, second.maximum)
    if minimum is not None and maximum is not None and minimum > maximum:
        raise InvalidOption(f"no value of {first.key!r:.200} would stay within the bounds of all its increments")

    merged = ops.increment(first.key, first.by + second.by, minimum=minimum, maximum=maximum)
    merged.ttl_ms = first.ttl_ms
    return merged
