"""Parses a log entry of plain puts (plain_puts.py) into runs, without creating protobuf's objects for them.

Only this layout is recognised, and any other entry is left to protobuf:

    RequestBatch   format time request...
    Request        member boot sequence [user] [auth_revision] op
    op             [idempotency_tag] put | compare-and-set | a consumer group's dispatch or acknowledgement

`boot` counts the starts of the member that has received the request, and `sequence` its requests since that start.

A *run* is a series of puts from one member and user. Puts by the users ann, ann and bob are thus two runs.

The requests of consumer groups are accepted because they usually share their entries with the puts of messages.

`at` is the position of the next byte to read. A truncated batch raises IndexError, which `runs_of` catches.
"""

from struct import Struct
from typing import Final, final

from google.protobuf.message import DecodeError

from kvstore.auth.table import NOBODY, Identity
from kvstore.pb.command_pb2 import Request
from kvstore.state.plain_puts import INVALID, TXN_COMPARE, compare_and_set_bounds, field_bounds, put_bounds, read_varint

_BATCH_HEAD: Final = b"\x08\x01\x11"  # format 1, and the tag of the time
_TIME: Final = Struct("<3xq")  # skips _BATCH_HEAD
_REQUESTS_AT: Final = 11  # after _BATCH_HEAD and the time
_MEMBER: Final = Struct("<xQ")  # skips the tag

_BATCH_REQUEST: Final = 0x1A  # the protobuf tag of RequestBatch.requests
_COMMAND_DISPATCH: Final = 0x72  # the protobuf tag of TaskCommand.feed

# The protobuf tags of the fields of Request.
_MEMBER_FIELD: Final = 0x09
_BOOT_FIELD: Final = 0x10
_SEQUENCE_FIELD: Final = 0x18
_USER_FIELD: Final = 0x22
_AUTH_REVISION_FIELD: Final = 0x28
_IDEMPOTENCY_FIELD: Final = 0x3A

# The tags of Request.op have two bytes: put is 82 01, txn 92 01, task 82 03, and ack 92 03.
# `field_bounds` takes a tag of one byte, so it is given the second one, and the first is compared separately.
_PUT_FIRST_BYTE: Final = 0x82
_TXN_FIRST_BYTE: Final = 0x92
_PUT_OR_TXN_SECOND_BYTE: Final = 0x01
_TASK_FIRST_BYTE: Final = 0x82
_ACK_FIRST_BYTE: Final = 0x92
_TASK_OR_ACK_SECOND_BYTE: Final = 0x03


@final
class Condition:
    """The compare of a txn that puts a key only if the key has the expected mod revision."""

    __slots__ = ("_batch", "_end", "_start", "compare")

    def __init__(self, compare: bytes, batch: bytes, start: int, end: int) -> None:
        """`compare` is an encoded Compare, and batch[start:end] the encoded Request."""
        self.compare = compare
        self._batch = batch
        self._start = start
        self._end = end

    def request(self) -> Request:
        return Request.FromString(self._batch[self._start : self._end])


@final
class Run:
    """Consecutive puts from one member and user, with increasing sequence numbers, and at most one other request."""

    def __init__(self, member: int, boot: int, head: bytes) -> None:
        self.member = member
        self.boot = boot
        self.head = head  # how each request of the run begins: member, boot, and the protobuf tag of `sequence`
        self.encoded_who = b""  # the encoded fields `user` and `auth_revision` of each request
        self.who = NOBODY
        # These three lists have one item for each put.
        self.sequences: list[int] = []
        self.keys: list[bytes] = []
        self.values: list[bytes] = []
        self.idempotency_tags: list[bytes] = []  # of the puts that have one
        self.idempotent_puts: list[int] = []  # the positions in `keys` of those puts
        self.conditions: dict[int, Condition] = {}  # the compares of the puts that have one, by position in `keys`
        # A dispatch or an acknowledgement that follows the puts and ends the run. Its sequence number is an extra item
        # at the end of `sequences`.
        self.trailing_request: Request | None = None


def time_of(batch: bytes) -> int:
    """Return the time of a batch that `runs_of` has accepted."""
    return int(_TIME.unpack_from(batch)[0])


def runs_of(batch: bytes) -> list[Run]:
    """Parse an encoded RequestBatch. Returns [] if any request differs from the layout above."""
    if not batch.startswith(_BATCH_HEAD):
        return []
    runs: list[Run] = []
    at = _REQUESTS_AT
    try:
        while at != INVALID and at < len(batch):
            at = _read_request(batch, at, runs)
    except (IndexError, DecodeError):
        return []
    return runs if at == len(batch) else []


def _read_request(batch: bytes, at: int, runs: list[Run]) -> int:
    """Add the request at `at` to `runs`. Returns the position where it ends, or INVALID."""
    start, end = field_bounds(batch, at, _BATCH_REQUEST)
    if end == INVALID:
        return INVALID

    # Continue the last run if it has not ended, and the request has the same member and boot.
    run = runs[-1] if runs and runs[-1].trailing_request is None else None
    if run is None or batch[start : start + len(run.head)] != run.head:
        run = _begin_run(batch, start)  # None if the request has another layout
        if run is None:
            return INVALID
        runs.append(run)

    # Read up to the op. *Who* stands for the optional fields `user` and `auth_revision`.
    sequence, who_start = read_varint(batch, start + len(run.head))
    previous_sequence = run.sequences[-1] if run.sequences else 0
    op_start = _skip_who(batch, who_start)
    if sequence <= previous_sequence or op_start == INVALID:
        return INVALID

    # If neither the request nor the run has a user, there is nothing to slice and compare.
    is_anonymous = op_start == who_start and not run.encoded_who
    if not is_anonymous and batch[who_start:op_start] != run.encoded_who:
        run = _change_user(runs, batch[who_start:op_start])
    run.sequences.append(sequence)

    is_task_or_ack = batch[op_start + 1] == _TASK_OR_ACK_SECOND_BYTE
    if is_task_or_ack and _is_of_consumer_group(batch, op_start, end):
        run.trailing_request = Request.FromString(batch[start:end])
        return end
    if batch[op_start] == _TXN_FIRST_BYTE:
        return _add_compare_and_set(run, batch, start, op_start, end)
    return _add_put(run, batch, op_start, end)


def _begin_run(batch: bytes, at: int) -> Run | None:
    """Return an empty run for the member and the boot number with which a request begins, or None."""
    boot_at = at + _MEMBER.size
    if batch[at] != _MEMBER_FIELD or batch[boot_at] != _BOOT_FIELD:
        return None
    boot, sequence_at = read_varint(batch, boot_at + 1)
    if boot == INVALID or batch[sequence_at] != _SEQUENCE_FIELD:
        return None
    (member,) = _MEMBER.unpack_from(batch, at)
    return Run(member, boot, batch[at : sequence_at + 1])


def _change_user(runs: list[Run], encoded_who: bytes) -> Run:
    """Return the run for a request of another user. That is a new run, unless the last one is still empty."""
    run = runs[-1]
    if run.sequences:
        run = Run(run.member, run.boot, run.head)
        runs.append(run)
    request = Request.FromString(encoded_who)
    run.encoded_who = encoded_who
    run.who = Identity(request.user, request.auth_revision)
    return run


def _add_put(run: Run, batch: bytes, at: int, end: int) -> int:
    """Add the put in batch[at:end], which may begin with an idempotency tag. Returns `end`, or INVALID."""
    if batch[at] == _IDEMPOTENCY_FIELD:
        tag_start, tag_end = field_bounds(batch, at, _IDEMPOTENCY_FIELD)
        if tag_end <= tag_start:  # empty or INVALID
            return INVALID
        run.idempotency_tags.append(batch[tag_start:tag_end])
        run.idempotent_puts.append(len(run.keys))
        at = tag_end

    put_start, put_end = field_bounds(batch, at + 1, _PUT_OR_TXN_SECOND_BYTE)
    if batch[at] != _PUT_FIRST_BYTE or put_end != end:
        return INVALID
    key_start, key_end, value_start, value_end = put_bounds(batch, put_start, end)
    if key_start == INVALID:
        return INVALID

    run.keys.append(batch[key_start:key_end])
    run.values.append(batch[value_start:value_end])
    return end


def _add_compare_and_set(run: Run, batch: bytes, request_start: int, at: int, end: int) -> int:
    """Add the txn in batch[at:end] as a put with a condition. Returns `end`, or INVALID."""
    txn_start, txn_end = field_bounds(batch, at + 1, _PUT_OR_TXN_SECOND_BYTE)
    if txn_end != end:
        return INVALID
    key_start, key_end, value_start, value_end = compare_and_set_bounds(batch, txn_start, end)
    if key_start == INVALID:
        return INVALID

    compare_start, compare_end = field_bounds(batch, txn_start, TXN_COMPARE)
    run.conditions[len(run.keys)] = Condition(batch[compare_start:compare_end], batch, request_start, end)
    run.keys.append(batch[key_start:key_end])
    run.values.append(batch[value_start:value_end])
    return end


def _skip_who(batch: bytes, at: int) -> int:
    """Return the position after the user and auth revision that may begin at `at`, or INVALID."""
    if batch[at] == _USER_FIELD:
        _, at = field_bounds(batch, at, _USER_FIELD)
    if at != INVALID and batch[at] == _AUTH_REVISION_FIELD:
        _, at = read_varint(batch, at + 1)
    return at


def _is_of_consumer_group(batch: bytes, at: int, end: int) -> bool:
    """Whether batch[at:end] is the `op` of a Request that only dispatches or acknowledges messages."""
    start, op_end = field_bounds(batch, at + 1, _TASK_OR_ACK_SECOND_BYTE)
    if op_end != end:
        return False
    if batch[at] == _TASK_FIRST_BYTE:
        _, dispatch_end = field_bounds(batch, start, _COMMAND_DISPATCH)
        return dispatch_end == end
    return batch[at] == _ACK_FIRST_BYTE
