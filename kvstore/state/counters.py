"""Increments. A counter is an ordinary key whose value is a decimal integer, so any client of etcd can read it."""

import re
from collections.abc import Iterable
from typing import Final

from kvstore import errors
from kvstore.common.transactions import AnyOp
from kvstore.errors import Code, KvError
from kvstore.mvcc.store import Reader
from kvstore.mvcc.transaction import WriteGroup
from kvstore.mvcc.ttls import MILLISECOND, NEVER
from kvstore.pb.keys_pb2 import IncrementRequest, KeysOp
from kvstore.pb.kv_pb2 import KeyValue
from raft.varint import varint

_SIGN_BIT: Final = 1 << 63
_UNSIGNED: Final = (1 << 64) - 1
_NUMBER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_SHOWN_BYTES: Final = 100  # how much of a key an error shows


def _refusal(kind: str, key: bytes, problem: str) -> KvError:
    """Build an error that omits the key's value. Errors are stored for retries, where an erasure cannot reach."""
    return KvError(Code.FAILED_PRECONDITION, f"{kind}the value of {repr(key[:_SHOWN_BYTES])[1:]} {problem}")


def _next_number(request: IncrementRequest, kv: bytes | None) -> int:
    """Return the counter's value after the increment. `kv` is None for a missing key. Raises KvError."""
    value = b"0" if kv is None else KeyValue.FromString(kv).value
    number = int(value) if _NUMBER.fullmatch(value) else _SIGN_BIT
    if not -_SIGN_BIT <= number < _SIGN_BIT:
        raise _refusal(errors.NOT_A_NUMBER, request.key, "is not a decimal integer of 64 bits")
    number += request.by if request.HasField("by") else 1
    if request.HasField("maximum") and number > request.maximum:
        raise _refusal(errors.OUT_OF_BOUNDS, request.key, f"would be above the maximum of {request.maximum}")
    if request.HasField("minimum") and number < request.minimum:
        raise _refusal(errors.OUT_OF_BOUNDS, request.key, f"would be below the minimum of {request.minimum}")
    if not -_SIGN_BIT <= number < _SIGN_BIT:
        raise _refusal(errors.OUT_OF_BOUNDS, request.key, "would overflow 64 bits")
    return number


def new_values(reader: Reader, ops: Iterable[AnyOp]) -> dict[bytes, bytes]:
    """Return what the increments among a txn's operations will write, by key. Raises KvError if one is refused.

    Of the txn's earlier writes, only open-ended range deletes are taken into account. Validation (checks.py) rejects
    any other earlier write to an incremented key.
    """
    values: dict[bytes, bytes] = {}
    deleted_from: bytes | None = None
    for op in ops:
        delete = op.request_delete_range
        if delete.range_end == b"\0":
            deleted_from = delete.key if deleted_from is None else min(deleted_from, delete.key)
        elif isinstance(op, KeysOp) and (key := op.request_increment.key):
            is_deleted = deleted_from is not None and key >= deleted_from
            values[key] = b"%d" % _next_number(op.request_increment, None if is_deleted else reader.get_unexpired(key))
    return values


def increment(group: WriteGroup, request: IncrementRequest) -> bytes:
    """Increment a key that has not expired, and return the response body. If it raises KvError, nothing is changed."""
    key = request.key
    prev = group.get_latest(key)
    number = _next_number(request, prev)
    if prev is None:
        lease = 0
        deadline = group.entry_time + request.ttl_ms * MILLISECOND if request.ttl_ms else NEVER
    else:
        lease = KeyValue.FromString(prev).lease
        deadline = group.deadline_of(key, prev)
    group.put(key, b"%d" % number, lease, prev)
    if deadline != NEVER:
        group.set_ttl(key, deadline, kept=prev is not None)
    return b"\x10" + varint(number & _UNSIGNED)
