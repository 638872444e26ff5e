"""Converts the keys, values and ranges that callers give to the bytes of a request."""

from typing import Final, TypeAlias

Bytes: TypeAlias = str | bytes  # str is encoded as UTF-8

# The special values of a range in etcd's API
_SINGLE_KEY: Final = b""
_NO_UPPER_BOUND: Final = b"\0"
_SMALLEST_KEY: Final = b"\0"  # a key cannot be empty


def to_bytes(data: Bytes) -> bytes:
    if isinstance(data, str):
        return data.encode()
    return data if isinstance(data, bytes) else _buffer_to_bytes(data)


def _buffer_to_bytes(data: object) -> bytes:
    if isinstance(data, bytearray | memoryview):
        return bytes(data)
    hint = "; pass a number as text, such as str(5)" if isinstance(data, int | float) else ""
    raise TypeError(f"a key or value must be str or bytes, not {type(data).__name__}{hint}")


def prefix_end(prefix: bytes) -> bytes:
    """Return the first key after all keys with this prefix, or a NUL byte (no upper bound) if there is none."""
    stem = prefix.rstrip(b"\xff")
    if not stem:
        return _NO_UPPER_BOUND
    return stem[:-1] + bytes([stem[-1] + 1])  # b"abc" becomes b"abd"


def key_range(key: Bytes, range_end: Bytes | None, prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    """Return (key, range_end) for a request. Give at most one of range_end, prefix and from_key."""
    if sum((prefix, from_key, range_end is not None)) > 1:
        raise ValueError("give at most one of range_end, prefix and from_key")

    first = to_bytes(key)
    if range_end is not None:
        return first, to_bytes(range_end)
    if not (prefix or from_key):
        return first, _SINGLE_KEY
    if not first:
        return _SMALLEST_KEY, _NO_UPPER_BOUND
    if prefix:
        return first, prefix_end(first)
    return first, _NO_UPPER_BOUND
