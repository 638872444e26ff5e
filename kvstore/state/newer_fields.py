"""Strips the fields of a feature level from entries before they are parsed, while the cluster is below that level.

An older member forwards such a field without reading it, and applies the request without it. Newer members must do the
same. Ignoring the field after parsing is not enough: if it is malformed, or another arm of a oneof, it changes how the
whole request is parsed.
"""

from typing import Any, Final

from google.protobuf.message import DecodeError

from kvstore.common import levels
from kvstore.mvcc.encoding import field
from kvstore.pb.command_pb2 import EncodedFields
from kvstore.state.command import Op
from raft.varint import varint, varint_at

# The string, list and message fields that each level added, as paths of field numbers from a Request. Numeric and
# boolean fields need no stripping, because they cannot be malformed; apply just ignores them.
_KEYS_OP: Final[dict[int, Any]] = {8: None}  # request_signal
_KEYS_TXN: Final = {2: _KEYS_OP, 3: _KEYS_OP}
_KEYS_OP[4] = _KEYS_TXN  # request_txn
_COMPLETE: Final = {8: None, 15: _KEYS_TXN}  # checkpoint, keys_txn
_PATHS: Final[dict[int, dict[int, Any]]] = {
    levels.TRANSACTIONS: {
        Op.TASK: {
            1: {15: None},  # submit.keys_txn
            2: {11: None},  # work.stalled
            3: {15: None},  # complete.keys_txn
            9: {2: None},  # set_schedule.owner
            10: {2: None},  # delete_schedule.owner
        },
        Op.ACK: {1: {15: None}},  # attempts.keys_txn
        Op.QUOTA: {1: {3: None}},  # set.topic
    },
    levels.WORKFLOWS: {
        Op.TASK: {1: {15: _KEYS_TXN}, 3: _COMPLETE, 4: {8: None}},  # submit.keys_txn, complete, fail.suspension
        Op.ACK: {1: _COMPLETE},
        Op.KEYS: _KEYS_OP,
    },
}
ALL_FIELDS_LEVEL: Final = max(_PATHS)  # from this level on, no field is stripped
_FIXED_BYTES: Final = {1: 8, 5: 4}  # by wire type
_DEPTH_MAX: Final = 128  # protobuf does not parse messages that are nested more than 100 deep


def without_newer_fields(batch: bytes, level: int) -> bytes:
    for added_in, paths in _PATHS.items():
        if level < added_in and any(varint(op << 3 | 2) in batch for op in paths):
            batch = _strip(batch, {3: paths}, _DEPTH_MAX)
    return batch


def _strip(raw: bytes, paths: dict[int, Any], depth: int) -> bytes:
    """Remove fields from an encoded message. The others keep their order, because the last arm of a oneof counts."""
    try:
        EncodedFields.FromString(raw)
    except DecodeError:  # a malformed request is left alone, since no member can read it
        return raw
    parts = []
    at = 0
    while at < len(raw):
        start = at
        tag, at = varint_at(raw, at)
        size, at = varint_at(raw, at) if tag & 7 in (0, 2) else (0, at)
        at += size if tag & 7 == 2 else _FIXED_BYTES.get(tag & 7, 0)
        if tag & 7 != 2 or tag >> 3 not in paths or not depth:
            parts.append(raw[start:at])
        elif (inner := paths[tag >> 3]) is not None:
            parts.append(field(varint(tag), _strip(raw[at - size : at], inner, depth - 1)))
    return b"".join(parts)
