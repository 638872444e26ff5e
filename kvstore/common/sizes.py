"""Byte sizes such as 10GB: their parsing and formatting, and the largest of a request."""

import re
from typing import Final

REQUEST_BYTES_CEILING: Final = 64 << 20  # the highest --max-request-bytes

_SIZE: Final = re.compile(r"(\d+(?:\.\d+)?) ?([kmgt]?)(i?)b?", re.IGNORECASE)
_EXPONENTS: Final = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4}


def parse_bytes(text: str) -> int:
    """Parse a size such as 10GB, 500MiB or 4096 into bytes. Raises ValueError."""
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"must be a size such as 10GB or 500MiB, not {text!r}")

    number, prefix, binary_mark = match.groups()
    base = 1024 if binary_mark else 1000
    return int(float(number) * base ** _EXPONENTS[prefix.lower()])


def shown_bytes(count: int) -> str:
    """Format a byte count: 999 B, 20 kB, 1.2 MB."""
    if count < 10:
        return f"{count} B"
    value = float(count)
    units = ["B", "kB", "MB", "GB", "TB", "PB"]
    while value >= 1000 and len(units) > 1:
        value /= 1000
        units.pop(0)

    rounded = int(value * 10 + 0.5) / 10
    decimals = 1 if rounded < 10 else 0
    return f"{rounded:.{decimals}f} {units[0]}"
