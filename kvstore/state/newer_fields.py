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
# The paths form a tree: {1: {15: None}} means "within field 1, strip field 15".
_KEYS_OP: Final[dict[int, Any]] = {8: None}  # request_signal
_KEYS_TXN: Final = {2: _KEYS_OP, 3: _KEYS_OP}  # success, failure
_KEYS_OP[4] = _KEYS_TXN  # request_txn; this makes the tree cyclic, since txns nest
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

_REQUESTS: Final = 3  # the field number of RequestBatch.requests
# The wire types of protobuf.
_VARINT: Final = 0
_LENGTH_DELIMITED: Final = 2
_FIXED_BYTES: Final = {1: 8, 5: 4}  # the sizes of the other wire types
_DEPTH_MAX: Final = 128  # protobuf does not parse messages that are nested more than 100 deep


def without_newer_fields(batch: bytes, level: int) -> bytes:
    """Return an encoded RequestBatch without the fields that were added after this feature level."""
    for added_in, paths in _PATHS.items():
        if level >= added_in:
            continue
        # Searching for the requests' tags is much cheaper than walking through the batch.
        tags = [varint(op << 3 | _LENGTH_DELIMITED) for op in paths]
        if any(tag in batch for tag in tags):
            batch = _strip(batch, {_REQUESTS: paths}, _DEPTH_MAX)
    return batch


def _strip(raw: bytes, paths: dict[int, Any], depth_left: int) -> bytes:
    """Remove fields from an encoded message. The order is preserved, because the last field of a oneof wins."""
    try:
        EncodedFields.FromString(raw)  # only checks that the loop below can walk the fields
    except DecodeError:  # a malformed request is left alone, since no member can read it
        return raw

    parts = []
    start = 0
    while start < len(raw):
        tag, after_tag = varint_at(raw, start)
        number, wire_type = divmod(tag, 8)
        value_start, end = _value_bounds(raw, after_tag, wire_type)
        is_on_path = wire_type == _LENGTH_DELIMITED and number in paths
        if not is_on_path or depth_left == 0:
            parts.append(raw[start:end])
        elif paths[number] is not None:  # None ends a path: that field is left out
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
