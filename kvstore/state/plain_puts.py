"""Parses puts that have only a key and a value directly from their bytes, for the fast path of apply.

Protobuf's objects would take a fifth of the time of such a put. Only the usual encoding is recognised, with keys and
values below 16 KiB. Everything else is left to protobuf, so whatever this parser accepts must mean the same to
protobuf.
"""

from struct import Struct
from typing import Final, final

_BATCH: Final = b"\x08\x01\x11"  # format 1, and the tag of the time
_TIME: Final = Struct("<3xq")
_REQUESTS_AT: Final = 11
_MEMBER: Final = Struct("<xQ")
_NO: Final = -1

# Tags
_REQUEST: Final = 0x1A
_CLAIM: Final = 0x3A
_KEY: Final = 0x0A
_VALUE: Final = 0x12


@final
class Run:
    """Consecutive puts from one member, with increasing sequence numbers."""

    def __init__(self, member: int, boot: int, head: bytes) -> None:
        self.member = member
        self.boot = boot
        self.head = head  # the bytes that each request of the run begins with
        self.sequences: list[int] = []
        self.keys: list[bytes] = []
        self.values: list[bytes] = []
        self.claims: list[bytes] = []  # of the puts with an idempotency key
        self.claimed: list[int] = []  # the positions of these puts


def is_plain_put(raw: bytes) -> bool:
    """True if `raw` is a PutRequest with only a key and a value. Such a request needs no further validation."""
    try:
        return _key_end(raw, 0, len(raw)) != _NO
    except IndexError:
        return False


def time_of(batch: bytes) -> int:
    """Return the time of a batch that `runs_of` has accepted."""
    return int(_TIME.unpack_from(batch)[0])


def runs_of(batch: bytes) -> list[Run]:
    """Parse an encoded RequestBatch. Returns [] if any request is not a plain put, or has a user or a request id."""
    runs: list[Run] = []
    at = _REQUESTS_AT if batch.startswith(_BATCH) else _NO
    try:
        while _NO < at < len(batch):
            at = _read_request(batch, at, runs)
    except IndexError:
        return []
    return runs if at == len(batch) else []


def _read_request(data: bytes, at: int, runs: list[Run]) -> int:
    """Add the request at `at` to `runs`. Returns the position where it ends, or _NO."""
    at, end = _content(data, at, _REQUEST)
    if end == _NO:
        return _NO
    if not runs or data[at : at + len(runs[-1].head)] != runs[-1].head:
        boot, after = _number(data, at + 10)
        if data[at] != 0x09 or data[at + 9] != 0x10 or boot == _NO or data[after] != 0x18:  # member, boot, sequence
            return _NO
        runs.append(Run(_MEMBER.unpack_from(data, at)[0], boot, data[at : after + 1]))
    run = runs[-1]
    sequence, at = _number(data, at + len(run.head))
    if data[at] == _CLAIM:
        start, at = _content(data, at, _CLAIM)
        if at <= start:
            return _NO
        run.claims.append(data[start:at])
        run.claimed.append(len(run.keys))
    if (
        sequence <= (run.sequences[-1] if run.sequences else 0) or data[at] != 0x82 or data[at + 1] != 0x01
    ):  # the tag of put
        return _NO
    at, put_end = _content(data, at + 1, 0x01)
    key_end = _key_end(data, at, end)
    if put_end != end or key_end == _NO:
        return _NO
    run.sequences.append(sequence)
    run.keys.append(data[at + (2 if data[at + 1] < 128 else 3) : key_end])
    run.values.append(data[key_end + (2 if data[key_end + 1] < 128 else 3) : end])
    return end


def _key_end(data: bytes, at: int, end: int) -> int:
    """Return where the key of the PutRequest in data[at:end] ends, or _NO if it is not a plain put."""
    start, key_end = _content(data, at, _KEY)
    return key_end if key_end > start and _content(data, key_end, _VALUE)[1] == end else _NO


def _content(data: bytes, at: int, tag: int) -> tuple[int, int]:
    """Return where a field's content begins and ends. The end is _NO if the field has another tag or is too long."""
    if data[at] == tag:
        low = data[at + 1]
        if low < 128:
            return at + 2, at + 2 + low
        high = data[at + 2]
        if high < 128:
            return at + 3, at + 3 + low - 128 + high * 128
    return at, _NO


def _number(data: bytes, at: int) -> tuple[int, int]:
    """Return the varint at `at` (_NO if it is too large) and the position where it ends."""
    value, factor = 0, 1
    while factor < 1 << 56:
        byte = data[at]
        at += 1
        if byte < 128:
            return value + byte * factor, at
        value += (byte - 128) * factor
        factor *= 128
    return _NO, at
