"""Merges overlapping needs for compacted history into the first revision that is needed for each key.

For example, the compact revision is 100, and two subscriptions have yet to read "orders/" from the revisions 91 and 98
on. Then these keys are needed from revision 91 on. All other keys are needed from 101, the first uncompacted revision.
"""

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple, final

from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.slices import Budget


class Need(NamedTuple):
    """The changes of the keys [low, high) are needed from `first_revision` on."""

    low: bytes
    high: bytes | None  # None if the range has no end
    first_revision: int


@final
class NeededHistory:
    """Call `add` for each need, then `merge`, and then the queries."""

    def __init__(self, first_uncompacted: int) -> None:
        self._first_uncompacted = first_uncompacted
        # A Horizon maps key ranges to numbers, by default 0. Here they count the compacted revisions that are needed.
        self._revision_counts = Horizon()
        self._unmerged: deque[Horizon] = deque()

    def add(self, need: Need) -> None:
        count = self._first_uncompacted - need.first_revision
        self._unmerged.append(Horizon.of_range(need.low, need.high, count))

    async def merge(self, budget: Budget) -> None:
        """Merge the needs in pairs, since merging one by one takes quadratic time. There must be at least one."""
        while len(self._unmerged) > 1:
            first = self._unmerged.popleft()
            second = self._unmerged.popleft()
            self._unmerged.append(first.raised(second))  # each key gets the larger count
            await budget.pause_if_spent()
        self._revision_counts = self._unmerged[0]

    def first_needed(self, key: bytes) -> int:
        return self._first_uncompacted - self._revision_counts.at(key)

    def disjoint_needs(self) -> Iterator[Need]:
        for low, high, count in self._revision_counts.ranges():
            if count:
                yield Need(low, high, self._first_uncompacted - count)
