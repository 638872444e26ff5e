"""Pagination cursors for task lists. A cursor never reveals the ID of a task that the caller may not see.

A cursor holds the last ID that the caller may know, and a random handle under which this member remembers the real
position. Any other member does not know the handle, and continues right after the ID. That works because the separator
before the handle sorts before every character of an ID.
"""

import secrets
from typing import Final, final

KEPT_MAX: Final = 10_000
_SEPARATOR: Final = "\x01"


@final
class Cursors:
    def __init__(self) -> None:
        self._positions: dict[str, str] = {}  # the real positions, keyed by handle, oldest first

    def make(self, seen: str, position: str) -> str:
        """Return a cursor for the task id `position`. `seen` is the last id so far that is visible to the caller."""
        if seen == position:
            return seen
        if len(self._positions) >= KEPT_MAX:
            oldest = next(iter(self._positions))
            del self._positions[oldest]
        handle = secrets.token_hex(16)
        self._positions[handle] = position
        return seen + _SEPARATOR + handle

    def read(self, cursor: str) -> tuple[str, str | None]:
        """Return the `seen` and `position` of a cursor. The position is None if this member does not know it."""
        seen, _, handle = cursor.partition(_SEPARATOR)
        if not handle:
            return seen, seen
        return seen, self._positions.get(handle)
