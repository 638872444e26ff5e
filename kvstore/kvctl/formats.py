"""Output primitives that match etcdctl's: quoting, JSON, tables, sizes and durations.

Values are written to stdout as bytes, so that `kvctl get KEY --print-value-only` returns exactly what was put.
"""

import base64
import json
import sys
from collections.abc import Iterable, Sequence
from typing import Any, Final

from kvstore.common.sizes import shown_bytes

_ESCAPES: Final = {
    "\a": "\\a",
    "\b": "\\b",
    "\f": "\\f",
    "\n": "\\n",
    "\r": "\\r",
    "\t": "\\t",
    "\v": "\\v",
    '"': '\\"',
    "\\": "\\\\",
}
_BYTE_ESCAPED: Final = range(0xDC80, 0xDD00)  # what "surrogateescape" makes of a byte that is not UTF-8


def write(*parts: bytes | str) -> None:
    """Write the parts and a newline."""
    sys.stdout.buffer.write(b"".join(part.encode() if isinstance(part, str) else part for part in parts) + b"\n")


def flush() -> None:
    """Flush stdout, for subcommands that stream their results."""
    sys.stdout.buffer.flush()


def quote(data: bytes) -> str:
    """Return `data` in double quotes with non-printable characters escaped, like Go's %q."""
    return '"' + "".join(map(_quoted, data.decode(errors="surrogateescape"))) + '"'


def _quoted(char: str) -> str:
    if char in _ESCAPES:
        return _ESCAPES[char]
    code = ord(char)
    if code in _BYTE_ESCAPED:
        return f"\\x{code - 0xDC00:02x}"
    if char.isprintable():
        return char
    if code < 0x20:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"


def escaped(text: str) -> str:
    """Escape non-printable characters (but not quotes), so that the text cannot control a terminal."""
    return "".join(char if char in '"\\' else _quoted(char) for char in text)


def base64_text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def present(**fields: Any) -> dict[str, Any]:
    """Return the fields that are not zero, empty or None, like Go's `omitempty`."""
    return {name.rstrip("_"): value for name, value in fields.items() if value not in (0, "", None, [], b"")}


def write_json(value: Any) -> None:
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False)
    # Go's encoder escapes these for HTML.
    for char in "<>&\u2028\u2029":
        text = text.replace(char, f"\\u{ord(char):04x}")
    write(text)


def write_table(titles: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    cells = [list(row) for row in rows]
    widths = [max(len(row[i]) for row in [list(titles), *cells]) for i in range(len(titles))]
    rule = "+" + "+".join("-" * (width + 2) for width in widths) + "+"
    write(rule)
    write("|" + "|".join(f" {_centred(t, w)} " for t, w in zip(titles, widths, strict=True)) + "|")
    write(rule)
    for row in cells:
        write("|" + "|".join(f" {cell:>{width}} " for cell, width in zip(row, widths, strict=True)) + "|")
    write(rule)


def _centred(text: str, width: int) -> str:
    left = (width - len(text)) // 2
    return " " * left + text + " " * (width - len(text) - left)


size: Final = shown_bytes


def duration(seconds: float) -> str:
    """Format a duration of less than a minute as Go does: 2.312284ms, 1.5s."""
    nanoseconds = round(seconds * 1e9)
    for unit, scale in (("s", 10**9), ("ms", 10**6), ("µs", 10**3)):
        if nanoseconds >= scale:
            return f"{nanoseconds / scale:.9f}".rstrip("0").rstrip(".") + unit
    return f"{nanoseconds}ns"
