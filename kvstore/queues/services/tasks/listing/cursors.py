"""Pagination cursors for task lists. A cursor never reveals the ID of a task that the caller may not see.

A page may end at a hidden task. Suppose that it has listed "a", and has then skipped "b" and "c" of another team. Its
cursor is "a" plus a random handle, under which this member remembers "c". So this member continues after "c". Any other
member does not know the handle, and continues after "a". Even a cursor that is read as a plain ID leads there, because
the separator before the handle sorts before every character of an ID.
"""

import secrets
from typing import Final, final

KEPT_MAX: Final = 10_000
_SEPARATOR: Final = "\x01"


@final
class Cursors:
    def __init__(self) -> None:
        self._hidden_ids: dict[str, str] = {}  # by handle, oldest first

    def make(self, last_visible_id: str, last_examined_id: str) -> str:
        if last_visible_id == last_examined_id:
            return last_visible_id
        if len(self._hidden_ids) >= KEPT_MAX:
            oldest = next(iter(self._hidden_ids))
            del self._hidden_ids[oldest]
        handle = secrets.token_hex(16)
        self._hidden_ids[handle] = last_examined_id
        return last_visible_id + _SEPARATOR + handle

    def read(self, cursor: str) -> tuple[str, str | None]:
        """Return a cursor's last visible ID, and its last examined ID if this member knows it."""
        last_visible_id, _, handle = cursor.partition(_SEPARATOR)
        if not handle:
            return last_visible_id, last_visible_id
        return last_visible_id, self._hidden_ids.get(handle)
