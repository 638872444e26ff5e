"""The storage interface through which the ledger (assignment.py) reads and writes its rows."""

from collections.abc import Iterator
from typing import Final, Protocol

_PAGE: Final = 256


class Rows(Protocol):
    def get(self, row: bytes) -> bytes | None: ...
    def put(self, row: bytes, value: bytes | None) -> None:
        """Write a row, or delete it if `value` is None."""

    def put_indexes(self, prefixes: tuple[bytes, ...], suffix: bytes, value: bytes | None) -> None:
        """Put the row `prefix + suffix` for each prefix: b"" adds it, and None deletes it."""

    def drop(self, row: bytes) -> None:
        """Delete a row that was written only once."""

    def scan(self, low: bytes, high: bytes, count: int) -> list[tuple[bytes, bytes]]:
        """Return the first `count` rows of [low, high)."""

    # These are for values that may be too large for one row.
    def get_large(self, row: bytes) -> bytes | None: ...
    def put_large(self, row: bytes, value: bytes) -> None: ...
    def delete_large(self, row: bytes, size: int | None = None) -> int: ...


def all_rows(rows: Rows, kind: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield all rows with the prefix `kind`."""
    low = kind
    while page := rows.scan(low, kind + b"\xff" * 9, _PAGE):
        yield from page
        last_row, _ = page[-1]
        low = last_row + b"\0"
