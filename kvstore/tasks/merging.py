"""The rules by which a `Change` merges several writes of one key, which a transaction may write only once.

The later write replaces the earlier one. Its position depends on the operations on the same key `between` the two:

    between          the program's calls                        the transaction
    nothing          put(a, 1), put(b, 1), put(a, 2)            put(a, 2), put(b, 1)
    range deletes    delete(a), delete(a to z), delete(a)       delete(a to z), delete(a)
    expires          put(a, 1), expire(a, 5), put(a, 2, ttl=9)  put(a, 2, ttl=9), expire(a, 9)
    anything else    InvalidOption

`merged_position` applies these rules. In the third row, `override_expires` then changes the TTL from 5 to 9.
Two increments are first added up by `sum_increments`.
"""

from collections.abc import Sequence
from typing import TypeAlias

from kvstore.client import txn as ops
from kvstore.client.durations import Duration, InvalidOption
from kvstore.common.transactions import AnyPut
from kvstore.pb.keys_pb2 import ExpireRequest, IncrementRequest, KeysPutRequest
from kvstore.pb.rpc_pb2 import DeleteRangeRequest
from kvstore.tasks.key_use import uses_key

Write: TypeAlias = AnyPut | DeleteRangeRequest | IncrementRequest  # a write of a single key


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
    if isinstance(earlier, IncrementRequest) or isinstance(later, IncrementRequest):
        return  # an increment has no such option
    if earlier.prev_kv:
        later.prev_kv = True


def needs_stored_key(put: AnyPut, earlier: Write, *, keep_ttl: bool) -> bool:
    """Return whether the put keeps a part of the stored key that the earlier write may have changed."""
    if put.ignore_value or put.ignore_lease:  # etcd's options for keeping the stored value or lease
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


def sum_increments(first: IncrementRequest, second: IncrementRequest) -> IncrementRequest:
    """Merge two increments. Both have a minimum or neither has, and likewise a maximum.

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
