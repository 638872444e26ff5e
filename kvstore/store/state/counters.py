"""Increments. A counter is an ordinary key whose value is a decimal integer, so any client of etcd can read it."""

import re
from collections.abc import Iterable
from typing import Final

from kvstore import errors
from kvstore.common.transactions import AnyOp
from kvstore.errors import Code, KvError
from kvstore.pb.keys_pb2 import IncrementRequest, KeysOp
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.store import Reader
from kvstore.store.state.mvcc.ttls import MILLISECOND, NEVER
from raft.varint import varint

_VALUE_TAG: Final = b"\x10"  # the protobuf tag of IncrementResponse.value
_INT64_MIN: Final = -(1 << 63)
_INT64_MAX: Final = (1 << 63) - 1
_UINT64_MASK: Final = (1 << 64) - 1
_NUMBER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")  # matches 0, 42 and -7, but not 007, +1 or -0
_SHOWN_BYTES: Final = 100  # how much of a key an error shows
_OPEN_END: Final = b"\0"  # the range_end that means "all keys from `key` on"


def _refusal(error_prefix: str, key: bytes, problem: str) -> KvError:
    """Build an error that names the key, but not its value.

    Errors are stored to answer retries, and erasing a key's history would not remove a value from them.
    """
    shown_key = repr(key[:_SHOWN_BYTES]).removeprefix("b")
    return KvError(Code.FAILED_PRECONDITION, f"{error_prefix}the value of {shown_key} {problem}")


def _next_number(request: IncrementRequest, kv: bytes | None) -> int:
    """Return the counter's value after the increment. Raises KvError.

    `kv` is the counter's encoded KeyValue, or None if the key is missing.
    """
    value = b"0" if kv is None else KeyValue.FromString(kv).value
    number = int(value) if _NUMBER.fullmatch(value) else None
    if number is None or not _INT64_MIN <= number <= _INT64_MAX:
        raise _refusal(errors.NOT_A_NUMBER, request.key, "is not a decimal integer of 64 bits")

    number += request.by if request.HasField("by") else 1
    if request.HasField("maximum") and number > request.maximum:
        raise _refusal(errors.OUT_OF_BOUNDS, request.key, f"would be above the maximum of {request.maximum}")
    if request.HasField("minimum") and number < request.minimum:
        raise _refusal(errors.OUT_OF_BOUNDS, request.key, f"would be below the minimum of {request.minimum}")
    if not _INT64_MIN <= number <= _INT64_MAX:
        raise _refusal(errors.OUT_OF_BOUNDS, request.key, "would overflow 64 bits")
    return number


def new_values(reader: Reader, ops: Iterable[AnyOp]) -> dict[bytes, bytes]:
    """Return what the increments among a txn's operations will write, by key. Raises KvError if one is refused.

    Of the txn's earlier writes, only open-ended range deletes are taken into account. Validation (checks.py) rejects
    any other earlier write to an incremented key.
    """
    values: dict[bytes, bytes] = {}
    deleted_from: bytes | None = None  # the txn has so far deleted all keys from this one on
    for op in ops:
        delete = op.request_delete_range
        if delete.range_end == _OPEN_END:
            if deleted_from is None or delete.key < deleted_from:
                deleted_from = delete.key
        elif isinstance(op, KeysOp) and op.request_increment.key:
            key = op.request_increment.key
            is_deleted = deleted_from is not None and key >= deleted_from
            kv = None if is_deleted else reader.get_unexpired(key)
            values[key] = b"%d" % _next_number(op.request_increment, kv)
    return values


def increment(group: WriteGroup, request: IncrementRequest) -> bytes:
    """Increment a key that has not expired, and return the response body. If it raises KvError, nothing is changed."""
    key = request.key
    prev = group.get_latest(key)
    number = _next_number(request, prev)

    # An existing counter keeps its lease and its TTL.
    lease = 0
    deadline = NEVER
    if prev is not None:
        lease = KeyValue.FromString(prev).lease
        deadline = group.deadline_of(key, prev)
    elif request.ttl_ms:
        deadline = group.entry_time + request.ttl_ms * MILLISECOND

    group.put(key, b"%d" % number, lease, prev)
    if deadline != NEVER:
        group.set_ttl(key, deadline, kept=prev is not None)
    # Protobuf encodes a negative int64 as its two's complement.
    return _VALUE_TAG + varint(number & _UINT64_MASK)
