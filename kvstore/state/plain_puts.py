"""Parses puts that have only a key and a value directly from their bytes, for a shortcut of apply.

The same goes for the compare-and-set with which Kubernetes writes its objects: a txn that puts a key if its mod
revision is the expected one, and otherwise gets that key or does nothing.

The dispatches and acknowledgements of consumer groups usually share their entries with published messages. They are
parsed by protobuf, and do not keep those puts off the shortcut.

Protobuf's objects would take a fifth of the time of a put, and half of that of a txn. Only the usual encoding is
recognised. Everything else is left to protobuf, so whatever this parser accepts must mean the same to protobuf.
"""

from struct import Struct
from typing import Final, final

from google.protobuf.message import DecodeError

from kvstore.auth.table import NOBODY, Identity
from kvstore.pb.command_pb2 import Request

_BATCH: Final = b"\x08\x01\x11"  # format 1, and the tag of the time
_TIME: Final = Struct("<3xq")
_REQUESTS_AT: Final = 11
_MEMBER: Final = Struct("<xQ")
_NO: Final = -1

# Tags
_REQUEST: Final = 0x1A
_USER: Final = 0x22
_AUTH_REVISION: Final = 0x28
_IDEMPOTENCY_TAG: Final = 0x3A
_KEY: Final = 0x0A
_VALUE: Final = 0x12
_PUT: Final = 0x82  # the first byte of the tag of Request.put; 0x01 follows
_TXN: Final = 0x92  # the first byte of the tag of Request.txn; 0x01 follows
_TASK: Final = 0x82  # the first byte of the tag of Request.task; 0x03 follows
_ACK: Final = 0x92  # the first byte of the tag of Request.ack; 0x03 follows
_FEED: Final = 0x72
_COMPARE: Final = 0x0A
_COMPARED_KEY: Final = 0x1A
_MOD_REVISION: Final = 0x30
_SUCCESS: Final = 0x12
_FAILURE: Final = 0x1A
_REQUEST_RANGE: Final = 0x0A
_REQUEST_PUT: Final = 0x12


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
        # A dispatch or an acknowledgement that follows the puts and ends the run. It has the last of `sequences`.
        self.last: Request | None = None


def is_plain_put(raw: bytes) -> bool:
    """True if `raw` is a PutRequest with only a key and a value. Such a request needs no further validation."""
    try:
        return _put(raw, 0, len(raw))[1] != _NO
    except IndexError:
        return False


def is_compare_and_set(raw: bytes) -> bool:
    """True if `raw` is the TxnRequest of such a compare-and-set, which needs no further validation either."""
    try:
        return _compare_and_set(raw, 0, len(raw))[0] != _NO
    except IndexError:
        return False


def time_of(batch: bytes) -> int:
    """Return the time of a batch that `runs_of` has accepted."""
    return int(_TIME.unpack_from(batch)[0])


def runs_of(batch: bytes) -> list[Run]:
    """Parse an encoded RequestBatch. Returns [] unless it has only such requests, without a request id."""
    runs: list[Run] = []
    at = _REQUESTS_AT if batch.startswith(_BATCH) else _NO
    try:
        while _NO < at < len(batch):
            at = _read_request(batch, at, runs)
    except (IndexError, DecodeError):
        return []
    return runs if at == len(batch) else []


def _read_request(data: bytes, at: int, runs: list[Run]) -> int:  # noqa: PLR0911, PLR0912
    """Add the request at `at` to `runs`. Returns the position where it ends, or _NO."""
    at, end = _content(data, at, _REQUEST)
    if end == _NO:
        return _NO
    first = at
    if not runs or runs[-1].last is not None or data[at : at + len(runs[-1].head)] != runs[-1].head:
        boot, after = _number(data, at + 10)
        if data[at] != 0x09 or data[at + 9] != 0x10 or boot == _NO or data[after] != 0x18:  # member, boot, sequence
            return _NO
        runs.append(Run(_MEMBER.unpack_from(data, at)[0], boot, data[at : after + 1]))
    run = runs[-1]
    sequence, at = _number(data, at + len(run.head))
    if sequence <= (run.sequences[-1] if run.sequences else 0):
        return _NO
    start = at
    at = _after_identity(data, at)
    if at == _NO:
        return _NO
    if (at > start or run.identity) and data[start:at] != run.identity:
        if run.sequences:
            run = Run(run.member, run.boot, run.head)
            runs.append(run)
        run.identity = data[start:at]
        named = Request.FromString(run.identity)
        run.who = Identity(named.user, named.auth_revision)
    if _is_of_consumer_group(data, at, end):
        run.sequences.append(sequence)
        run.last = Request.FromString(data[first:end])
        return end
    is_txn = data[at] == _TXN
    if data[at] == _IDEMPOTENCY_TAG:
        start, at = _content(data, at, _IDEMPOTENCY_TAG)
        if at <= start:
            return _NO
        run.tags.append(data[start:at])
        run.tagged.append(len(run.keys))
    start, op_end = _content(data, at + 1, 0x01)
    if op_end != end or not (is_txn or data[at] == _PUT):
        return _NO
    if is_txn:
        key_start, key_end, value_start, value_end = _compare_and_set(data, start, end)
    else:
        key_start, key_end, value_start = _put(data, start, end)
        value_end = end
    # Check before slicing, because compiled code raises an error for a slice that ends before it begins.
    if key_end == _NO:
        return _NO
    if is_txn:
        start, compare_end = _content(data, start, _COMPARE)
        run.conditions[len(run.keys)] = Condition(data[start:compare_end], data, first, end)
    run.sequences.append(sequence)
    run.keys.append(data[key_start:key_end])
    run.values.append(data[value_start:value_end])
    return end


def _after_identity(data: bytes, at: int) -> int:
    """Return the position after the user and auth revision that may begin at `at`, or _NO."""
    if data[at] == _USER:
        at = _content(data, at, _USER)[1]
    return _number(data, at + 1)[1] if at != _NO and data[at] == _AUTH_REVISION else at


def _is_of_consumer_group(data: bytes, at: int, end: int) -> bool:
    """Whether data[at:end] is the `op` of a Request that only dispatches or acknowledges messages."""
    start, op_end = _content(data, at + 1, 0x03)
    return op_end == end and (data[at] == _ACK or (data[at] == _TASK and _content(data, start, _FEED)[1] == end))


def _put(data: bytes, at: int, end: int) -> tuple[int, int, int]:
    """Return where the key of the PutRequest in data[at:end] begins and ends, and where its value begins.

    The key's end is _NO if it is not a plain put.
    """
    key_start, key_end = _content(data, at, _KEY)
    value_start, value_end = _content(data, key_end, _VALUE)
    return key_start, key_end if key_end > key_start and value_end == end else _NO, value_start


def _compare_and_set(data: bytes, at: int, end: int) -> tuple[int, int, int, int]:
    """Return the bounds of the key and of the value of the compare-and-set in data[at:end], or else _NO for each."""
    no = _NO, _NO, _NO, _NO
    at, compare_end = _content(data, at, _COMPARE)
    start, compared_end = _content(data, at + 2, _COMPARED_KEY)
    if data[at] != 0x10 or data[at + 1] != 0x02 or compared_end == _NO:  # the target is MOD, and the result EQUAL
        return no
    key = data[start:compared_end]
    mod_revision, at = _number(data, compared_end + 1)
    if data[compared_end] != _MOD_REVISION or mod_revision == _NO or at != compare_end:
        return no
    at, success_end = _content(data, at, _SUCCESS)
    at, put_end = _content(data, at, _REQUEST_PUT)
    if put_end == _NO or put_end != success_end:
        return no
    key_start, key_end, value_start = _put(data, at, put_end)
    if key_end == _NO or data[key_start:key_end] != key or not (put_end == end or _is_get(data, put_end, end, key)):
        return no
    return key_start, key_end, value_start, put_end


def _is_get(data: bytes, at: int, end: int, key: bytes) -> bool:
    """Whether data[at:end] is a failure branch that only gets the key."""
    at, failure_end = _content(data, at, _FAILURE)
    at, range_end = _content(data, at, _REQUEST_RANGE)
    at, key_end = _content(data, at, _KEY)
    return failure_end == end and range_end == end and key_end == end and data[at:end] == key


def _content(data: bytes, at: int, tag: int) -> tuple[int, int]:
    """Return where a field's content begins and ends. The end is _NO if the field has another tag or is too long."""
    if data[at] == tag:
        low = data[at + 1]
        if low < 128:
            return at + 2, at + 2 + low
        middle = data[at + 2]
        if middle < 128:
            return at + 3, at + 3 + low - 128 + middle * 128
        high = data[at + 3]
        if high < 128:
            return at + 4, at + 4 + low - 128 + (middle - 128 + high * 128) * 128
    return at, _NO


def _number(data: bytes, at: int) -> tuple[int, int]:
    """Return the varint at `at` (_NO if it is too large) and the position where it ends."""
    value = 0
    factor = 1
    while factor < 1 << 56:
        byte = data[at]
        at += 1
        if byte < 128:
            return value + byte * factor, at
        value += (byte - 128) * factor
        factor *= 128
    return _NO, at
