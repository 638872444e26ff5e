"""Strips the fields of a feature level from entries before they are parsed, while the cluster is below that level.

An older member forwards such a field without reading it, and applies the request without it. Newer members must do the
same. Ignoring the field after parsing is not enough: if it is malformed, or another arm of a oneof, it changes how the
whole request is parsed.
"""

from typing import Any, Final, TypeAlias

from google.protobuf.message import DecodeError

from kvstore.common import levels
from kvstore.pb.command_pb2 import EncodedFields, RequestBatch
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.encoding import field
from raft.varint import varint, varint_at

# A tree of field numbers. For example, {_SUBMIT: {_KEYS_TXN: _STRIP}} means "within `submit`, strip `keys_txn`".
Paths: TypeAlias = dict[int, Any]
_STRIP: Final = "strip"

# Field numbers. Those of Request are the values of Op.
_REQUESTS: Final = 3  # of RequestBatch
# Of TaskCommand:
_SUBMIT: Final = 1
_WORK: Final = 2
_COMPLETE: Final = 3
_FAIL: Final = 4
_SET_SCHEDULE: Final = 9
_DELETE_SCHEDULE: Final = 10
# Of the requests in a TaskCommand:
_OWNER: Final = 2
_CHECKPOINT: Final = 8
_SUSPENSION: Final = 8
_STALLED: Final = 11
_KEYS_TXN: Final = 15
_ACKS: Final = 16
# Of KeysOp and its txn:
_REQUEST_TXN: Final = 4
_REQUEST_SIGNAL: Final = 8
_REQUEST_APPEND: Final = 9
_SUCCESS: Final = 2
_FAILURE: Final = 3
# Of acknowledgements and quota commands:
_ATTEMPTS: Final = 1
_SET_QUOTA: Final = 1
_TOPIC: Final = 3
# Of HistoryCommand:
_KEEP: Final = 12
_STOP_KEEPING: Final = 13
_KEPT_SIZE: Final = 14

_SIGNALS_IN_OP: Final[Paths] = {_REQUEST_SIGNAL: _STRIP}
_SIGNALS_IN_TXN: Final[Paths] = {_SUCCESS: _SIGNALS_IN_OP, _FAILURE: _SIGNALS_IN_OP}
_SIGNALS_IN_OP[_REQUEST_TXN] = _SIGNALS_IN_TXN  # this makes the tree cyclic, since txns nest
_APPENDS_IN_OP: Final[Paths] = {_REQUEST_APPEND: _STRIP}
_APPENDS_IN_TXN: Final[Paths] = {_SUCCESS: _APPENDS_IN_OP, _FAILURE: _APPENDS_IN_OP}
_APPENDS_IN_OP[_REQUEST_TXN] = _APPENDS_IN_TXN

# The string, list and message fields that each level added to a Request. Numeric and boolean fields need no stripping,
# because they cannot be malformed; apply just ignores them.
_PATHS: Final[dict[int, Paths]] = {
    levels.TRANSACTIONS: {
        Op.TASK: {
            _SUBMIT: {_KEYS_TXN: _STRIP},
            _WORK: {_STALLED: _STRIP},
            _COMPLETE: {_KEYS_TXN: _STRIP},
            _SET_SCHEDULE: {_OWNER: _STRIP},
            _DELETE_SCHEDULE: {_OWNER: _STRIP},
        },
        Op.ACK: {_ATTEMPTS: {_KEYS_TXN: _STRIP}},
        Op.QUOTA: {_SET_QUOTA: {_TOPIC: _STRIP}},
    },
    levels.WORKFLOWS: {
        Op.TASK: {
            _SUBMIT: {_KEYS_TXN: _SIGNALS_IN_TXN},
            _COMPLETE: {_CHECKPOINT: _STRIP, _KEYS_TXN: _SIGNALS_IN_TXN},
            _FAIL: {_SUSPENSION: _STRIP},
        },
        Op.ACK: {_ATTEMPTS: {_CHECKPOINT: _STRIP, _KEYS_TXN: _SIGNALS_IN_TXN}},
        Op.KEYS: _SIGNALS_IN_OP,
    },
    levels.EVENTS: {
        Op.TASK: {
            _SUBMIT: {_KEYS_TXN: _APPENDS_IN_TXN},
            _COMPLETE: {_KEYS_TXN: _APPENDS_IN_TXN, _ACKS: _STRIP},
        },
        Op.ACK: {_ATTEMPTS: {_KEYS_TXN: _APPENDS_IN_TXN, _ACKS: _STRIP}},
        Op.KEYS: _APPENDS_IN_OP,
        Op.HISTORY: {_KEEP: _STRIP, _STOP_KEEPING: _STRIP, _KEPT_SIZE: _STRIP},
    },
}
ALL_FIELDS_LEVEL: Final = max(_PATHS)  # from this level on, no field is stripped

# In protobuf, a field begins with the tag `number * _WIRE_TYPES + wire_type`.
_WIRE_TYPES: Final = 8
_VARINT: Final = 0
_LENGTH_DELIMITED: Final = 2
_FIXED_BYTES: Final = {1: 8, 5: 4}  # the sizes of the other wire types
_DEPTH_MAX: Final = 128  # protobuf does not parse messages that are nested more than 100 deep


def without_newer_fields(batch: bytes, level: int) -> bytes:
    """Return an encoded RequestBatch without the fields that were added after this feature level."""
    if _has_only_etcd_writes(batch):  # their values may look like the tags below, and walking through them is slow
        return batch
    for added_in, paths in _PATHS.items():
        if level >= added_in:
            continue
        # Searching for the requests' tags is much cheaper than walking through the batch.
        tags = [varint(op * _WIRE_TYPES + _LENGTH_DELIMITED) for op in paths]
        if any(tag in batch for tag in tags):
            batch = _strip(batch, {_REQUESTS: paths}, _DEPTH_MAX)
    return batch


def _has_only_etcd_writes(batch: bytes) -> bool:
    """Whether the batch can be parsed, and has only puts and txns, to which no level has added a field."""
    try:
        requests = RequestBatch.FromString(batch).requests[:]
    except DecodeError:
        return False
    return all(request.WhichOneof("op") in ("put", "txn") for request in requests)


def _strip(raw: bytes, paths: Paths, depth_left: int) -> bytes:
    """Remove fields from an encoded message. The order is preserved, because the last field of a oneof wins."""
    try:
        EncodedFields.FromString(raw)  # only checks that the loop below can walk the fields
    except DecodeError:  # a malformed request is left alone, since no member can read it
        return raw

    parts = []
    start = 0
    while start < len(raw):
        tag, after_tag = varint_at(raw, start)
        number, wire_type = divmod(tag, _WIRE_TYPES)
        value_start, end = _value_bounds(raw, after_tag, wire_type)
        is_on_path = wire_type == _LENGTH_DELIMITED and number in paths
        if not is_on_path or depth_left == 0:
            parts.append(raw[start:end])
        elif paths[number] is _STRIP:
            pass  # leave the field out
        else:
            stripped = _strip(raw[value_start:end], paths[number], depth_left - 1)
            parts.append(field(varint(tag), stripped))
        start = end
    return b"".join(parts)


def _value_bounds(raw: bytes, after_tag: int, wire_type: int) -> tuple[int, int]:
    """Return where the value of a field begins and ends."""
    if wire_type == _LENGTH_DELIMITED:
        size, start = varint_at(raw, after_tag)
        return start, start + size
    if wire_type == _VARINT:
        _, end = varint_at(raw, after_tag)
        return after_tag, end
    return after_tag, after_tag + _FIXED_BYTES.get(wire_type, 0)
