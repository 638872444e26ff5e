"""Reading a large encoded Task without its payload, so that the cost is bounded.

Protobuf encodes the fields in the order of their numbers:

    id | queue | name | payload | options ...

Each of the first four begins with a tag and a length, so its value can be skipped without being read.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.state.tasks.rows import PIECE_BYTES, TaskRows
from raft.varint import varint_at

# The tags of the first fields of a Task. Its options follow them.
_ID: Final = 0x0A
_QUEUE: Final = 0x12
_NAME: Final = 0x1A
_PAYLOAD: Final = 0x22
_FIELD_HEAD_BYTES: Final = 6  # the maximum size of a field's tag and length


class _Field(NamedTuple):
    """The position of a field in an encoded Task."""

    tag: int
    start: int
    end: int
    value_size: int


def read_without_payload(rows: TaskRows, row: bytes) -> Task:
    """Read a task without its payload, and without its name if that is large too."""
    kept = b""
    position = 0
    for field in _first_fields(rows, row):
        is_short_name = field.tag == _NAME and field.value_size < PIECE_BYTES
        if field.tag in (_ID, _QUEUE) or is_short_name:
            kept += rows.get_part(row, field.start, field.end - field.start)
        position = field.end
    options = rows.get_part(row, position)
    return Task.FromString(kept + options)


def options_start(rows: TaskRows, row: bytes) -> int:
    """Return the position of the fields that follow the payload in an encoded Task."""
    return max([field.end for field in _first_fields(rows, row)], default=0)


def _first_fields(rows: TaskRows, row: bytes) -> Iterator[_Field]:
    """Yield the fields that precede a task's options, without reading their values."""
    start = 0
    while True:
        head = rows.get_part(row, start, _FIELD_HEAD_BYTES)
        if not head or head[0] not in (_ID, _QUEUE, _NAME, _PAYLOAD):
            return
        value_size, head_size = varint_at(head, 1)
        end = start + head_size + value_size
        yield _Field(head[0], start, end, value_size)
        start = end
