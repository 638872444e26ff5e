"""Strips the fields of feature level 4 from entries before they are parsed, while the cluster is below that level.

An older member forwards such a field without reading it, and applies the request without it. Newer members must do the
same. Ignoring the field after parsing is not enough: if it is malformed, or another arm of a oneof, it changes how the
whole request is parsed.
"""

from contextlib import suppress
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvstore.pb.command_pb2 import EncodedFields
from kvstore.state.command import Op
from raft.varint import varint

# The string, list and message fields that level 4 added, as paths of field numbers from a Request. Numeric and boolean
# fields need no stripping, because they cannot be malformed; apply just ignores them.
_PATHS: Final[dict[int, Any]] = {
    Op.TASK: {
        1: {15: None},  # submit.keys_txn
        2: {11: None},  # work.stalled
        3: {15: None},  # complete.keys_txn
        9: {2: None},  # set_schedule.owner
        10: {2: None},  # delete_schedule.owner
    },
    Op.ACK: {1: {15: None}},  # attempts.keys_txn
    Op.QUOTA: {1: {3: None}},  # set.topic
}
_TAGS: Final = [varint(op << 3 | 2) for op in _PATHS]


def without_newer_fields(batch: bytes) -> bytes:
    return _strip(batch, {3: _PATHS}) if any(tag in batch for tag in _TAGS) else batch


def _strip(raw: bytes, paths: dict[int, Any]) -> bytes:
    with suppress(DecodeError):  # a malformed request is left alone, since no member can read it
        message = EncodedFields.FromString(raw)
        for number, inner in paths.items():
            if values := getattr(message, f"field_{number}"):
                values[:] = [] if inner is None else [_strip(value, inner) for value in values]
        return raw if message.ByteSize() == len(raw) else message.SerializeToString()
    return raw
