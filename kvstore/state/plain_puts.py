"""Parses puts that have only a key and a value directly from their bytes, for a shortcut of apply.

The same goes for the compare-and-set with which Kubernetes writes its objects: a txn that puts a key if its mod
revision is the expected one, and otherwise gets that key or does nothing.

The dispatches and acknowledgements of consumer groups usually share their log entries with the puts of published
messages. Those two kinds of request are passed to protobuf, so that the entry's puts can still take the shortcut.

Creating protobuf's objects would take a fifth of the time of applying a put, and half of the time of applying a txn.
This parser recognises only the usual encoding, and leaves everything else to protobuf. So whatever it accepts must mean
the same to protobuf.

In protobuf, a field is a tag followed by a number, or by a length and that many bytes. The expected fields are:

    RequestBatch   format time request...
    Request        member boot sequence [user] [auth_revision] [idempotency_tag] op
    PutRequest     key value
    TxnRequest     compare(target key mod_revision) success(put) [failure(range(key))]

Throughout, `at` is the position of the next byte to read. Truncated data raises IndexError, which the public functions
catch.
"""

from struct import Struct
from typing import Final, final

from google.protobuf.message import DecodeError

from kvstore.auth.table import NOBODY, Identity
from kvstore.pb.command_pb2 import Request

_BATCH_HEAD: Final = b"\x08\x01\x11"  # format 1, and the tag of the time
_TIME: Final = Struct("<3xq")  # skips _BATCH_HEAD
_REQUESTS_AT: Final = 11  # after _BATCH_HEAD and the time
_MEMBER: Final = Struct("<xQ")  # skips the tag
_INVALID: Final = -1  # returned instead of a position or a number if the bytes are not in the usual encoding
_INVALID_BOUNDS: Final = (_INVALID, _INVALID, _INVALID, _INVALID)

# Tags
_REQUEST: Final = 0x1A
_MEMBER_ID: Final = 0x09
_BOOT: Final = 0x10
_SEQUENCE: Final = 0x18
_USER: Final = 0x22
_AUTH_REVISION: Final = 0x28
_IDEMPOTENCY_TAG: Final = 0x3A
_KEY: Final = 0x0A
_VALUE: Final = 0x12
_TARGET: Final = 0x10
_DISPATCH: Final = 0x72
_COMPARE: Final = 0x0A
_COMPARED_KEY: Final = 0x1A
_MOD_REVISION: Final = 0x30
_SUCCESS: Final = 0x12
_FAILURE: Final = 0x1A
_REQUEST_RANGE: Final = 0x0A
_REQUEST_PUT: Final = 0x12

# The tags of Request.op have two bytes.
_PUT: Final = 0x82
_TXN: Final = 0x92
_PUT_OR_TXN: Final = 0x01  # the second byte of the tags that begin with _PUT and _TXN
_TASK: Final = 0x82
_ACK: Final = 0x92
_TASK_OR_ACK: Final = 0x03  # the second byte of the tags that begin with _TASK and _ACK

_MOD: Final = 0x02  # Compare.MOD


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
    """Consecutive puts from one member and user, with increasing sequence numbers."""

    def __init__(self, member: int, boot: int, head: bytes) -> None:
        self.member = member
        self.boot = boot
        self.head = head  # the bytes that each request of the run begins with
        self.identity = b""  # the encoded fields `user` and `auth_revision` of each request
        self.who = NOBODY
        self.sequences: list[int] = []
        self.keys: list[bytes] = []
        self.values: list[bytes] = []
        self.tags: list[bytes] = []  # the idempotency tags of the puts that have one
        self.tagged: list[int] = []  # the positions in `keys` of the puts that have a tag
        self.conditions: dict[int, Condition] = {}  # the compares of the puts that have one, by position in `keys`
        # A dispatch or an acknowledgement that follows the puts and ends the run. Its sequence number is the last item
        # of `sequences`.
        self.last: Request | None = None


def is_plain_put(raw: bytes) -> bool:
    """True if `raw` is a PutRequest with only a key and a value. Such a request needs no further validation."""
    try:
        _, key_end, _ = _put_bounds(raw, 0, len(raw))
    except IndexError:
        return False
    return key_end != _INVALID


def is_compare_and_set(raw: bytes) -> bool:
    """True if `raw` is a TxnRequest with the layout at the top of this module, which needs no further validation."""
    try:
        _, key_end, _, _ = _compare_and_set_bounds(raw, 0, len(raw))
    except IndexError:
        return False
    return key_end != _INVALID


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
        while _INVALID < at < len(batch):
            at = _read_request(batch, at, runs)
    except (IndexError, DecodeError):
        return []
    return runs if at == len(batch) else []


def _read_request(data: bytes, at: int, runs: list[Run]) -> int:
    """Add the request at `at` to `runs`. Returns the position where it ends, or _INVALID."""
    start, end = _field_bounds(data, at, _REQUEST)
    if end == _INVALID:
        return _INVALID

    has_open_run = len(runs) > 0 and runs[-1].last is None
    if not has_open_run or data[start : start + len(runs[-1].head)] != runs[-1].head:
        new_run = _read_head(data, start)
        if new_run is None:
            return _INVALID
        runs.append(new_run)
    run = runs[-1]

    sequence, identity_start = _read_varint(data, start + len(run.head))
    previous_sequence = run.sequences[-1] if run.sequences else 0
    if sequence <= previous_sequence:
        return _INVALID

    at = _after_identity(data, identity_start)
    if at == _INVALID:
        return _INVALID
    # If neither the request nor the run has a user, there is nothing to slice and compare.
    is_anonymous = at == identity_start and not run.identity
    if not is_anonymous and data[identity_start:at] != run.identity:
        run = _change_user(runs, data[identity_start:at])

    run.sequences.append(sequence)
    if data[at + 1] == _TASK_OR_ACK and _is_of_consumer_group(data, at, end):
        run.last = Request.FromString(data[start:end])
        return end
    return _read_write(data, start, at, end, run)


def _read_head(data: bytes, at: int) -> Run | None:
    """Return an empty run for the member and the boot number with which a request begins, or None."""
    boot_at = at + _MEMBER.size
    boot, sequence_at = _read_varint(data, boot_at + 1)
    if data[at] != _MEMBER_ID or data[boot_at] != _BOOT:
        return None
    if boot == _INVALID or data[sequence_at] != _SEQUENCE:
        return None
    (member,) = _MEMBER.unpack_from(data, at)
    return Run(member, boot, data[at : sequence_at + 1])


def _change_user(runs: list[Run], identity: bytes) -> Run:
    """Return the run for a request of another user. That is a new run, unless the last one is still empty."""
    run = runs[-1]
    if run.sequences:
        run = Run(run.member, run.boot, run.head)
        runs.append(run)
    request = Request.FromString(identity)
    run.identity = identity
    run.who = Identity(request.user, request.auth_revision)
    return run


def _read_write(data: bytes, request_start: int, at: int, end: int, run: Run) -> int:
    """Add the put or the compare-and-set in data[at:end] to the run. Returns `end`, or _INVALID."""
    is_txn = data[at] == _TXN  # a txn that follows an idempotency tag is left to protobuf
    if data[at] == _IDEMPOTENCY_TAG:
        tag_start, at = _field_bounds(data, at, _IDEMPOTENCY_TAG)
        if at <= tag_start:  # the tag is empty or invalid
            return _INVALID
        run.tags.append(data[tag_start:at])
        run.tagged.append(len(run.keys))

    # Skip the first byte of the op's tag, which tells a put from a txn.
    op_start, op_end = _field_bounds(data, at + 1, _PUT_OR_TXN)
    if op_end != end:
        return _INVALID
    if is_txn:
        key_start, key_end, value_start, value_end = _compare_and_set_bounds(data, op_start, end)
    elif data[at] == _PUT:
        key_start, key_end, value_start = _put_bounds(data, op_start, end)
        value_end = end
    else:
        return _INVALID
    # Check before slicing, because compiled code raises an error for a slice that ends before it begins.
    if key_end == _INVALID:
        return _INVALID

    if is_txn:
        compare_start, compare_end = _field_bounds(data, op_start, _COMPARE)
        run.conditions[len(run.keys)] = Condition(data[compare_start:compare_end], data, request_start, end)
    run.keys.append(data[key_start:key_end])
    run.values.append(data[value_start:value_end])
    return end


def _after_identity(data: bytes, at: int) -> int:
    """Return the position after the user and auth revision that may begin at `at`, or _INVALID."""
    if data[at] == _USER:
        _, at = _field_bounds(data, at, _USER)
    if at != _INVALID and data[at] == _AUTH_REVISION:
        _, at = _read_varint(data, at + 1)
    return at


def _is_of_consumer_group(data: bytes, at: int, end: int) -> bool:
    """Whether data[at:end] is the `op` of a Request that only dispatches or acknowledges messages."""
    start, op_end = _field_bounds(data, at + 1, _TASK_OR_ACK)
    if op_end != end:
        return False
    if data[at] == _TASK:
        _, dispatch_end = _field_bounds(data, start, _DISPATCH)
        return dispatch_end == end
    return data[at] == _ACK


def _put_bounds(data: bytes, at: int, end: int) -> tuple[int, int, int]:
    """Return where the key of the PutRequest in data[at:end] begins and ends, and where its value begins.

    The key's end is _INVALID if it is not a plain put.
    """
    key_start, key_end = _field_bounds(data, at, _KEY)
    value_start, value_end = _field_bounds(data, key_end, _VALUE)
    if key_end <= key_start or value_end != end:
        key_end = _INVALID
    return key_start, key_end, value_start


def _compare_and_set_bounds(data: bytes, at: int, end: int) -> tuple[int, int, int, int]:
    """Return the bounds of the key and of the value of the compare-and-set in data[at:end], or _INVALID_BOUNDS."""
    at, compare_end = _field_bounds(data, at, _COMPARE)
    start, compared_end = _field_bounds(data, at + 2, _COMPARED_KEY)  # after the two bytes of the target
    # The operator EQUAL is the default, so it is not encoded, and the target comes first.
    is_mod_equal = data[at] == _TARGET and data[at + 1] == _MOD
    if not is_mod_equal or compared_end == _INVALID:
        return _INVALID_BOUNDS
    key = data[start:compared_end]
    mod_revision, at = _read_varint(data, compared_end + 1)
    has_revision = data[compared_end] == _MOD_REVISION and mod_revision != _INVALID
    if not has_revision or at != compare_end:
        return _INVALID_BOUNDS

    at, success_end = _field_bounds(data, at, _SUCCESS)
    at, put_end = _field_bounds(data, at, _REQUEST_PUT)
    if put_end == _INVALID or put_end != success_end:
        return _INVALID_BOUNDS
    key_start, key_end, value_start = _put_bounds(data, at, put_end)
    if key_end == _INVALID or data[key_start:key_end] != key:
        return _INVALID_BOUNDS

    has_failure_branch = put_end != end
    if has_failure_branch and not _is_get(data, put_end, end, key):
        return _INVALID_BOUNDS
    return key_start, key_end, value_start, put_end


def _is_get(data: bytes, at: int, end: int, key: bytes) -> bool:
    """Whether data[at:end] is a failure branch that only gets the key."""
    at, failure_end = _field_bounds(data, at, _FAILURE)
    at, range_end = _field_bounds(data, at, _REQUEST_RANGE)
    at, key_end = _field_bounds(data, at, _KEY)
    has_only_key = failure_end == range_end == key_end == end
    return has_only_key and data[at:end] == key


def _field_bounds(data: bytes, at: int, tag: int) -> tuple[int, int]:
    """Return where a field's content begins and ends. The end is _INVALID if it has another tag or is too long."""
    if data[at] == tag:
        # The length is a varint of up to three bytes. The loop is unrolled for speed.
        # Each byte has seven bits of the number, lowest first, plus 128 if another byte follows.
        low = data[at + 1]
        if low < 128:
            return at + 2, at + 2 + low
        middle = data[at + 2]
        if middle < 128:
            return at + 3, at + 3 + low - 128 + middle * 128
        high = data[at + 3]
        if high < 128:
            return at + 4, at + 4 + low - 128 + (middle - 128 + high * 128) * 128
    return at, _INVALID


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the varint at `at` (_INVALID if it is too large) and the position where it ends."""
    value = 0
    factor = 1
    while factor < 1 << 56:
        byte = data[at]
        at += 1
        if byte < 128:
            return value + byte * factor, at
        value += (byte - 128) * factor
        factor *= 128
    return _INVALID, at
