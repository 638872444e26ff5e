"""Validate request headers (RFC 9113 section 8).

Any :authority is accepted, because etcd's clients send "http://host:port" (3.4) or "#initially=[...]" (3.5.0).
"""

import re
from typing import Final, final

from kvstore.rpc.http2.frames import Reason, Violation
from kvstore.rpc.wire.metadata import Headers, size_of

BYTES_MAX: Final = 1024 * 1024  # larger headers close the connection; the per-call limit is far lower
_LENGTH_DIGITS_MAX: Final = 18  # a content-length must fit into 63 bits

_NAME: Final = re.compile(rb"[0-9a-z!#$%&'*+.^_`|~-]+")  # a lower-case token, such as content-type
# Text such as "Bearer abc": no control characters except tabs, and no space or tab at either end.
_VALUE: Final = re.compile(rb"(?![ \t])[\t\x20-\x7e\x80-\xff]*+(?<![ \t])")
_PSEUDO_NAMES: Final = frozenset([b":method", b":scheme", b":path", b":authority"])
_HTTP1_ONLY_NAMES: Final = frozenset(
    [b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"]
)


def _are_valid(headers: Headers, by_name: dict[bytes, bytes]) -> bool:
    """Return whether the headers are valid. Pseudo-headers must come first and must not repeat."""
    pseudo_count = len(_PSEUDO_NAMES.intersection(by_name))
    # _NAME allows no colon, so this also rejects a pseudo-header that is late, repeated or unknown.
    if not all(_NAME.fullmatch(name) for name, _ in headers[pseudo_count:]):
        return False
    if not all(_VALUE.fullmatch(value) for _, value in headers):
        return False
    if not _HTTP1_ONLY_NAMES.isdisjoint(by_name):
        return False
    return by_name.get(b"te", b"trailers").lower() == b"trailers"  # the only value of te that HTTP/2 allows


def _is_one_number(values: list[bytes]) -> bool:
    return len(values) == 1 and values[0].isdigit() and len(values[0]) <= _LENGTH_DIGITS_MAX


def _has_request_line(by_name: dict[bytes, bytes]) -> bool:
    if not by_name.get(b":method") or not by_name.get(b":scheme"):
        return False
    return by_name.get(b":path", b"").startswith((b"/", b"*"))


@final
class SharedFields:
    """The headers that many calls share: all of a block except the timeout and the idempotency key."""

    __slots__ = ("by_name", "content_length", "headers", "is_request", "is_trailer", "size")

    def __init__(self, headers: Headers) -> None:
        """Validate the headers. Raises Violation if they are larger than BYTES_MAX."""
        self.headers = headers
        self.by_name = dict(headers)  # a repeated header has its last value
        self.size = size_of(headers)
        if self.size > BYTES_MAX:
            raise Violation(f"more than {BYTES_MAX} bytes of headers", Reason.ENHANCE_YOUR_CALM)

        lengths = [value for name, value in headers if name == b"content-length"]
        self.content_length = int(lengths[0]) if _is_one_number(lengths) else None
        has_bad_length = len(lengths) > 0 and self.content_length is None

        is_valid = not has_bad_length and _are_valid(headers, self.by_name)
        self.is_request = is_valid and _has_request_line(self.by_name)
        self.is_trailer = is_valid and _PSEUDO_NAMES.isdisjoint(self.by_name)
