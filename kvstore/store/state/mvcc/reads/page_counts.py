"""PageCounts: how many keys are left after the pages that were read last.

Every page of a listing reports the number of keys from its first key to the end of the range. At a past revision,
counting means scanning these keys, so a listing would take quadratic time. But a past revision never changes, so the
count follows from that of the previous page. This is only a cache.
"""

from collections import deque
from typing import Final, NamedTuple, final

PAGES_MAX: Final = 64
_KEYS_BYTES_MAX: Final = 4096  # a PageEnd is not cached if its three keys together are larger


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
        """Return the number of keys in [low, high) at `revision`, or None if no cached page ends just before `low`."""
        for end in self._ends:
            is_same_listing = end.revision == revision and end.high == high
            if is_same_listing and end.last_key < low <= end.next_key:
                return end.left
        return None
