"""PageCounts: how many keys are left after the pages that were read last.

Every page of a listing says how many keys there are from its first one on. At a past revision, counting them means
scanning them all, so a listing would take a time that grows with the square of its length. But a past revision never
changes, and the page before has the answer. This is only a cache.
"""

from collections import deque
from typing import Final, NamedTuple, final

PAGES_MAX: Final = 64
_KEYS_BYTES_MAX: Final = 4096  # the total size of the three keys in a PageEnd


class PageEnd(NamedTuple):
    revision: int
    high: bytes | None  # the end of the listed interval
    last_key: bytes  # the page's last key
    next_key: bytes  # the first key after the page
    left: int  # keys in [next_key, high)


@final
class PageCounts:
    def __init__(self) -> None:
        self._ends: deque[PageEnd] = deque(maxlen=PAGES_MAX)

    def add(self, end: PageEnd) -> None:
        if len(end.last_key) + len(end.next_key) + len(end.high or b"") <= _KEYS_BYTES_MAX:
            self._ends.appendleft(end)

    def count(self, revision: int, low: bytes, high: bytes | None) -> int | None:
        """Return the number of keys in [low, high) at the revision, if that interval continues a page."""
        for end in self._ends:
            if end.revision == revision and end.high == high and end.last_key < low <= end.next_key:
                return end.left
        return None
