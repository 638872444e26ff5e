"""Selects the events that belong in a snapshot file: those that survive compaction.

Let C be the compact revision. For each key, all changes after C survive, and so does the newest change at or before C
if it is a put. A deletion at exactly C survives too, because a watch that starts at C must see it (etcd #19179).

The store's `versions` rows are ordered by key, but the file must be ordered by revision, and there may be too many rows
to sort. So the surviving revisions are first collected in a set that takes one bit per revision.
"""

from collections.abc import Iterator
from typing import Final, final

from kvstore.mvcc.events import version_at
from kvstore.mvcc.reads.versions import Versions
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import Reader

_BLOCK: Final = 4096  # revisions in one bitmap
_GAP: Final = 64  # merge intervals that are at most this far apart; reading the gap is cheaper than a seek


@final
class RevisionSet:
    """A sparse set of revisions, stored as bitmaps of _BLOCK revisions each. Empty bitmaps are not stored."""

    def __init__(self) -> None:
        self._blocks: dict[int, bytearray] = {}

    def add(self, revision: int) -> None:
        number, bit = divmod(revision, _BLOCK)
        if number not in self._blocks:
            self._blocks[number] = bytearray(_BLOCK // 8)
        self._blocks[number][bit // 8] |= 1 << (bit % 8)

    def __contains__(self, revision: int) -> bool:
        number, bit = divmod(revision, _BLOCK)
        if number not in self._blocks:
            return False
        byte = self._blocks[number][bit // 8]
        return bool(byte & (1 << (bit % 8)))

    def __iter__(self) -> Iterator[int]:
        """Yield the revisions in ascending order."""
        for number in sorted(self._blocks):
            for at, byte in enumerate(self._blocks[number]):
                if byte:
                    first = number * _BLOCK + at * 8
                    yield from [first + bit for bit in range(8) if byte & 1 << bit]

    def intervals(self) -> Iterator[tuple[int, int]]:
        """Yield intervals [low, high) that cover the set. They may also include short gaps between its revisions."""
        low = -1
        high = -1
        for revision in self:
            if low < 0:
                low = revision
            elif revision > high + _GAP or revision >= low + _BLOCK:
                yield low, high
                low = revision
            high = revision + 1
        if low >= 0:
            yield low, high


@final
class Survivors:
    """The events at or before the compact revision that survive the compaction."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._compact = reader.compact_revision
        self._first = RevisionSet()  # revisions whose first change survives
        self._later = RevisionSet()  # revisions in which a change other than the first survives
        self.revisions = RevisionSet()  # revisions in which some change may survive

    async def find(self, budget: Budget) -> None:
        """Scan all keys to find the revisions that have surviving changes."""
        if not self._compact:
            return
        versions = Versions(self._reader, b"", None, self._compact, self._compact)
        while not versions.done:
            for version in versions.next():
                if version.is_deletion:
                    continue
                self.revisions.add(version.revision)
                if version.sub:
                    self._later.add(version.revision)
                else:
                    self._first.add(version.revision)
            await budget.pause_if_spent()
        self.revisions.add(self._compact)

    def holds(self, key: bytes, revision: int, sub: int, is_delete: bool) -> bool:
        """Whether this event survives the compaction."""
        if revision > self._compact:
            return True
        if is_delete:
            return revision == self._compact
        if not sub:
            return revision in self._first
        return revision in self._later and version_at(self._reader, key, self._compact) == (revision, sub, False)
