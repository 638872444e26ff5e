"""Output primitives that match etcdctl's: quoting, JSON, tables, sizes and durations.

Values are written to stdout as bytes, so that `kvctl get KEY --print-value-only` returns exactly what was put.
"""

import json
import sys
from binascii import b2a_base64
from collections.abc import Iterable, Sequence
from typing import Any, Final

from kvstore.common.sizes import shown_bytes

_INVALID_BYTES: Final = range(0xDC80, 0xDD00)  # the code points to which "surrogateescape" maps invalid UTF-8 bytes
_JSON: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, check_circular=False)


class _Escapes(dict[int, str]):
    """A table for `str.translate`, which works out each character once."""

    def __missing__(self, code: int) -> str:
        if chr(code).isprintable():
            self[code] = chr(code)
        elif code < 0x20 or code in _INVALID_BYTES:
            self[code] = f"\\x{code & 0xFF:02x}"
        else:
            self[code] = f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"
        return self[code]


_ESCAPES: Final = _Escapes({ord(char): f"\\{name}" for char, name in zip("\a\b\f\n\r\t\v", "abfnrtv", strict=True)})


def write(*parts: bytes | str) -> None:
    """Write the parts and a newline."""
    encoded = [part.encode() if isinstance(part, str) else part for part in parts]
    sys.stdout.buffer.write(b"".join(encoded) + b"\n")


def flush() -> None:
    """Flush stdout, for subcommands that stream their results."""
    sys.stdout.buffer.flush()


def say(text: str) -> None:
    """Print a message for the user on stderr, after any pending output."""
    sys.stdout.flush()
    print(text, file=sys.stderr, flush=True)


def quote(data: bytes) -> str:
    """Return `data` in double quotes with non-printable characters escaped, like Go's %q."""
    return f'"{text_of(data)}"'


def text_of(data: bytes) -> str:
    """Decode `data` for display, escaping quotes, backslashes, control characters and invalid UTF-8."""
    return escaped(data.decode(errors="surrogateescape").replace("\\", "\\\\").replace('"', '\\"'))


def escaped(text: str) -> str:
    """Escape non-printable characters (but not quotes), so that the text cannot control a terminal."""
    return text if text.isprintable() else text.translate(_ESCAPES)


def counted(number: int, noun: str) -> str:
    return f"1 {noun}" if number == 1 else f"{number} {noun}s"


def joined(separator: str, *parts: str) -> str:
    """Join the parts that are not empty."""
    return separator.join(part for part in parts if part)


def base64_text(data: bytes) -> str:
    return b2a_base64(data, newline=False).decode()


def present(**fields: Any) -> dict[str, Any]:
    """Return the fields that are not zero, empty or None, like Go's `omitempty`."""
    return {name: value for name, value in fields.items() if value or isinstance(value, (dict, tuple))}


def write_json(value: Any) -> None:
    text = _JSON.encode(value)
    # Go's JSON encoder escapes these characters for HTML, so etcdctl prints them escaped.
    for char in "<>&\u2028\u2029":
        if char in text:
            text = text.replace(char, f"\\u{ord(char):04x}")
    write(text)


def write_fields(prefix: str = "", /, **fields: object) -> None:
    """Write one line for each field, in the format of `-w fields`. Only bytes are quoted."""
    for name, value in fields.items():
        text = quote(value) if isinstance(value, bytes) else cell(value)
        write(f'"{prefix}{name}" : {text}')


def cell(value: object) -> str:
    """Return the text of a value, with booleans in lower case as in Go."""
    return str(value).lower() if isinstance(value, bool) else str(value)


def write_table(titles: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    cells = [list(map(cell, row)) for row in rows]
    widths = [max(map(len, column)) for column in zip(titles, *cells, strict=True)]
    rule = "+" + "+".join("-" * (width + 2) for width in widths) + "+"

    write(rule)
    _write_row(titles, widths, align="^")
    write(rule)
    for row in cells:
        _write_row(row, widths, align=">")
    write(rule)


def _write_row(cells: Sequence[str], widths: list[int], align: str) -> None:
    padded = [f" {text:{align}{width}} " for text, width in zip(cells, widths, strict=True)]
    write("|" + "|".join(padded) + "|")


size: Final = shown_bytes


def duration(seconds: float) -> str:
    """Format a duration of less than a minute as Go does: 2.312284ms, 1.5s."""
    nanoseconds = round(seconds * 1e9)
    for unit, scale in (("s", 10**9), ("ms", 10**6), ("µs", 10**3)):
        if nanoseconds >= scale:
            return f"{nanoseconds / scale:.9f}".rstrip("0").rstrip(".") + unit
    return f"{nanoseconds}ns"
