"""Recognises the two most common writes directly in their bytes, and finds their key and value.

    plain put         PutRequest: key value
    compare-and-set   TxnRequest: compare(target key mod_revision) success(put) [failure(range(key))]

Kubernetes writes its objects with that txn. Creating protobuf's objects would take a fifth of the time of applying a
put, and half of that of a txn. Only the usual encoding is recognised, and it must mean the same to protobuf.

In protobuf, a field is a tag followed by a number, or by a length and that many bytes. This puts "k" = "vv":

    0A 01 k 12 02 v v      its Bounds are (2, 3, 5, 7)

`at` is the position of the next byte to read. Truncated data raises IndexError, except in the `is_` functions.
"""

from typing import Final, TypeAlias

INVALID: Final = -1  # returned instead of a position or a number if the bytes are not in the usual encoding

# A varint is a number in base 128, lowest digit first. Each byte is a digit, plus _BASE if another byte follows.
_BASE: Final = 128
_VARINT_LIMIT: Final = 1 << 56  # eight digits; larger numbers are left to protobuf

# (key start, key end, value start, value end). A plain tuple needs no allocation in compiled code.
Bounds: TypeAlias = tuple[int, int, int, int]
_INVALID_BOUNDS: Final = (INVALID, INVALID, INVALID, INVALID)

# Protobuf tags, each named after its message and its field.
_PUT_KEY: Final = 0x0A
_PUT_VALUE: Final = 0x12

_RANGE_KEY: Final = 0x0A

TXN_COMPARE: Final = 0x0A
_TXN_SUCCESS: Final = 0x12
_TXN_FAILURE: Final = 0x1A

_OP_RANGE: Final = 0x0A
_OP_PUT: Final = 0x12

_COMPARE_TARGET: Final = 0x10
_COMPARE_KEY: Final = 0x1A
_COMPARE_MOD_REVISION: Final = 0x30

_TARGET_IS_MOD: Final = 0x02  # the value Compare.MOD


def is_plain_put(raw: bytes) -> bool:
    """True if `raw` is a PutRequest with only a key and a value. Such a request needs no further validation."""
    try:
        key_start, _, _, _ = put_bounds(raw, 0, len(raw))
    except IndexError:
        return False
    return key_start != INVALID


def is_compare_and_set(raw: bytes) -> bool:
    """True if `raw` is a TxnRequest with the layout at the top of this module, which needs no further validation."""
    try:
        key_start, _, _, _ = compare_and_set_bounds(raw, 0, len(raw))
    except IndexError:
        return False
    return key_start != INVALID


def put_bounds(data: bytes, at: int, end: int) -> Bounds:
    """Return the bounds of the plain put in data[at:end]. All are INVALID if it is anything else."""
    key_start, key_end = field_bounds(data, at, _PUT_KEY)
    if key_end <= key_start:  # empty or INVALID
        return _INVALID_BOUNDS
    value_start, value_end = field_bounds(data, key_end, _PUT_VALUE)
    if value_end != end:
        return _INVALID_BOUNDS
    return key_start, key_end, value_start, value_end


def compare_and_set_bounds(data: bytes, at: int, end: int) -> Bounds:
    """Return the bounds of the put in the compare-and-set in data[at:end]. All are INVALID if it is anything else."""
    compare_start, compare_end = field_bounds(data, at, TXN_COMPARE)
    key = _compared_key(data, compare_start, compare_end)
    if key is None:
        return _INVALID_BOUNDS

    # The success branch must be one plain put of the compared key.
    success_start, success_end = field_bounds(data, compare_end, _TXN_SUCCESS)
    put_start, put_end = field_bounds(data, success_start, _OP_PUT)
    if put_end == INVALID or put_end != success_end:
        return _INVALID_BOUNDS
    key_start, key_end, value_start, value_end = put_bounds(data, put_start, put_end)
    if key_start == INVALID or data[key_start:key_end] != key:
        return _INVALID_BOUNDS

    if success_end != end:  # a failure branch follows, which may only get the same key
        failure_start, failure_end = field_bounds(data, success_end, _TXN_FAILURE)
        get_start, get_end = field_bounds(data, failure_start, _OP_RANGE)
        get_key_start, get_key_end = field_bounds(data, get_start, _RANGE_KEY)
        # The key is nested in the get, and the get in the branch. If all end with the txn, there is no other field.
        has_only_key = failure_end == get_end == get_key_end == end
        if not has_only_key or data[get_key_start:end] != key:
            return _INVALID_BOUNDS
    return key_start, key_end, value_start, value_end


def _compared_key(data: bytes, at: int, end: int) -> bytes | None:
    """Return the key of the Compare in data[at:end] if it tests for an equal mod revision, or else None."""
    # The operator EQUAL is the default, so it is not encoded, and the target comes first.
    if end == INVALID or data[at] != _COMPARE_TARGET or data[at + 1] != _TARGET_IS_MOD:
        return None
    key_start, key_end = field_bounds(data, at + 2, _COMPARE_KEY)
    if key_end == INVALID or data[key_end] != _COMPARE_MOD_REVISION:
        return None
    revision, revision_end = read_varint(data, key_end + 1)
    if revision == INVALID or revision_end != end:
        return None
    return data[key_start:key_end]


def field_bounds(data: bytes, at: int, tag: int) -> tuple[int, int]:
    """Return where a field's content begins and ends. The end is INVALID if it has another tag or is too long.

    The start is a position even then. So a caller may read nested fields first, and check all their ends afterwards.
    Comparing an end with the expected position also rules out INVALID.
    """
    if data[at] == tag:
        # The length is a varint of up to three bytes. The loop is unrolled for speed.
        low = data[at + 1]
        if low < _BASE:
            return at + 2, at + 2 + low
        middle = data[at + 2]
        if middle < _BASE:
            length = (low - _BASE) + middle * _BASE
            return at + 3, at + 3 + length
        high = data[at + 3]
        if high < _BASE:
            length = (low - _BASE) + (middle - _BASE) * _BASE + high * _BASE * _BASE
            return at + 4, at + 4 + length
    return at, INVALID


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the varint at `at` (INVALID if it is too large) and the position where it ends."""
    value = 0
    factor = 1
    while factor < _VARINT_LIMIT:
        byte = data[at]
        at += 1
        if byte < _BASE:
            return value + byte * factor, at
        value += (byte - _BASE) * factor
        factor *= _BASE
    return INVALID, at
