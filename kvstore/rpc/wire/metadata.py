"""HTTP/2 header lists, and the encoding of gRPC's metadata, timeouts and status messages in them.

Names are lower case. A name that ends in -bin has bytes as its value, in base64 on the wire; other values are printable
ASCII. A status message is UTF-8, with % and everything that is not printable ASCII written as %XX.
"""

import binascii
import functools
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, TypeAlias
from urllib.parse import quote_from_bytes, unquote_to_bytes

from kvstore.errors import REASON, Code, KvError, reason_of

Header: TypeAlias = tuple[bytes, bytes]
Headers: TypeAlias = Sequence[Header]
Value: TypeAlias = str | bytes
Metadata: TypeAlias = tuple[tuple[str, Value], ...]

ENTRY_BYTES: Final = 32  # the overhead that HPACK counts for each header (RFC 7541 section 4.1)
CONTENT_TYPE: Final = b"application/grpc"

# Protocol headers, which are not metadata.
_RESERVED: Final = frozenset(
    [
        b"content-type",
        b"te",
        b"grpc-timeout",
        b"grpc-encoding",
        b"grpc-accept-encoding",
        b"grpc-status",
        b"grpc-message",
    ]
)
_NAME: Final = re.compile(r"[0-9a-z_.\-]+")  # such as idempotency-key
_SECONDS_BY_UNIT: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_SECONDS_BY_UNIT_BYTE: Final = {ord(unit): seconds for unit, seconds in _SECONDS_BY_UNIT.items()}
_UNESCAPED_BYTES: Final = bytes(range(0x20, 0x7F)).replace(b"%", b"")
_TIMEOUT_DIGITS: Final = 8
_TIMEOUT_AMOUNT_MAX: Final = 99_999_999


def size_of(headers: Headers) -> int:
    """Return the size of a header list as SETTINGS_MAX_HEADER_LIST_SIZE defines it."""
    return sum([len(name) + len(value) + ENTRY_BYTES for name, value in headers])


@functools.lru_cache(maxsize=256)
def _encode_name(name: str) -> tuple[bytes, bool]:
    """Return the encoded name and whether its values are binary. Raises ValueError."""
    if not _NAME.fullmatch(name) or name.startswith("grpc-"):
        raise ValueError(f"metadata was invalid: {name!r} is not a valid metadata key")
    return name.encode(), name.endswith("-bin")


def encode(metadata: Iterable[tuple[str, Value]] | Mapping[str, Value] | None) -> list[tuple[bytes, bytes]]:
    """Encode metadata as headers. Raises ValueError for an invalid name or value."""
    if not metadata:
        return []

    # Typed as Any because some callers pass each pair as a list, which mypyc would refuse for a tuple type.
    pairs: Any = metadata
    # Rule out a list first, because that check is much faster than the check for a Mapping.
    if not isinstance(metadata, list) and isinstance(metadata, Mapping):
        pairs = metadata.items()

    headers = []
    for name, value in pairs:
        encoded, is_binary = _encode_name(name)
        if is_binary:
            raw = value.encode() if isinstance(value, str) else value
            headers.append((encoded, binascii.b2a_base64(raw, newline=False).rstrip(b"=")))
            continue

        text = value if isinstance(value, str) else value.decode("latin-1")
        if not (text.isascii() and text.isprintable()):
            raise ValueError(f"metadata was invalid: the value of {name!r} is not printable ASCII")
        # HTTP/2 allows no spaces around a value, and gRPC permits stripping them.
        headers.append((encoded, text.strip(" ").encode()))
    return headers


def decode(headers: Iterable[tuple[bytes, bytes]]) -> Metadata:
    """Return the metadata among the headers. Invalid values are skipped."""
    pairs: list[tuple[str, Value]] = []
    for name, value in headers:
        if name.startswith(b":") or name in _RESERVED:
            continue

        key = name.decode("latin-1")
        if not key.endswith("-bin"):
            pairs.append((key, value.decode("latin-1")))
            continue
        for part in value.split(b","):  # a proxy may have joined repeated headers with commas
            try:
                pairs.append((key, binascii.a2b_base64(part.strip() + b"==")))  # senders may omit the padding
            except binascii.Error:
                continue
    return tuple(pairs)


def encode_message(text: str) -> bytes:
    quoted = quote_from_bytes(text.encode("utf-8", "replace"), _UNESCAPED_BYTES)
    # HTTP/2 allows no spaces around a value, and libnghttp2 insists on that.
    if quoted != quoted.strip(" "):
        quoted = re.sub("^ | $", "%20", quoted)
    return quoted.encode()


def decode_message(raw: bytes) -> str:
    return unquote_to_bytes(raw).decode("utf-8", "replace")


def encode_timeout(seconds: float) -> bytes:
    """Encode a grpc-timeout value. It is rounded up, so that the server does not give up before the client."""
    seconds = min(seconds, 1e12)  # make an infinite timeout finite; 1e12 still exceeds the header's maximum
    for unit in ("n", "u", "m", "S", "M", "H"):
        amount = -int(-seconds // _SECONDS_BY_UNIT[unit])  # division that rounds up
        if amount <= _TIMEOUT_AMOUNT_MAX:
            return f"{max(1, amount)}{unit}".encode()
    return f"{_TIMEOUT_AMOUNT_MAX}H".encode()


def decode_timeout(raw: bytes) -> float:
    """Decode a grpc-timeout value into seconds. It is digits and a unit: b"250m" is 250 ms. Raises KvError."""
    digits = raw[:-1]
    has_amount = digits.isdigit() and len(digits) <= _TIMEOUT_DIGITS
    if not has_amount or raw[-1] not in _SECONDS_BY_UNIT_BYTE:
        raise KvError(Code.INTERNAL, f"malformed grpc-timeout: {raw[:40].decode('latin-1')!r}")
    return int(digits) * _SECONDS_BY_UNIT_BYTE[raw[-1]]


def status_headers(error: KvError) -> list[tuple[bytes, bytes]]:
    headers = [(b"grpc-status", b"%d" % error.code)]
    if error.message:
        headers.append((b"grpc-message", encode_message(error.message)))
    return headers


def reason_header(error: KvError) -> Header:
    """Return the trailer that names the error's reason in a machine-readable form."""
    return REASON.encode(), reason_of(error.message).encode()
