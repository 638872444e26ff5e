"""HTTP/2 header lists and their size."""

from collections.abc import Sequence
from typing import Final, TypeAlias

Header: TypeAlias = tuple[bytes, bytes]
Headers: TypeAlias = Sequence[Header]

ENTRY_BYTES: Final = 32  # the overhead that HPACK counts for each header (RFC 7541 section 4.1)


def size_of(headers: Headers) -> int:
    """Return the size of a header list as SETTINGS_MAX_HEADER_LIST_SIZE defines it."""
    return sum([len(name) + len(value) + ENTRY_BYTES for name, value in headers])
