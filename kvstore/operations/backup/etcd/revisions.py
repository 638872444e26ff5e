"""Selects the events that belong in a snapshot file: those that survive compaction.

Let C be the compact revision. For each key, all changes after C survive, and so does the newest change at or before C
if it is a put. A deletion at exactly C survives too, because a watch that starts at C must see it (etcd #19179).

The store's `versions` rows are ordered by key, but the file must be ordered by revision, and there may be too many rows
to sort. So the surviving revisions are first collected in a set that takes one bit per revision.
"""

from collections.abc import Iterator
from typing import Final, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.events import version_at
from kvstore.store.state.mvcc.reads.versions import Versions, puts_among
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import Reader

_BLOCK_REVISIONS: Final = 4096  # revisions in one bitmap
_GAP_MAX: Final = 64  # merge intervals that are at most this far apart; reading the gap is cheaper than a seek


@final
class RevisionSet:
    """A sparse set of revisions, stored as bitmaps of _BLOCK_REVISIONS revisions each. Empty bitmaps are not stored."""

    def __init__(self) -> None:
        self._blocks: dict[int, bytearray] = {}

    def add(self, revision: int) -> None:
        block, bit = divmod(revision, _BLOCK_REVISIONS)
        if block not in self._blocks:
            self._blocks[block] = bytearray(_BLOCK_REVISIONS // 8)
        self._blocks[block][bit // 8] |= 1 << (bit % 8)

    def __contains__(self, revision: int) -> bool:
        block, bit = divmod(revision, _BLOCK_REVISIONS)
        if block not in self._blocks:
            return False
        byte = self._blocks[block][bit // 8]
        return bool(byte & (1 << (bit % 8)))

    def __iter__(self) -> Iterator[int]:
        """Yield the revisions in ascending order."""
        for block in sorted(self._blocks):
            for byte_index, byte in enumerate(self._blocks[block]):
                if byte:
                    first = block * _BLOCK_REVISIONS + byte_index * 8
                    yield from [first + bit for bit in range(8) if byte & (1 << bit)]

    def intervals(self) -> Iterator[tuple[int, int]]:
        """Yield intervals [low, high) that cover the set. They may also include short gaps between its revisions."""
        low: int | None = None
        high = 0
        for revision in self:
            if low is None:
                low = revision
            elif revision > high + _GAP_MAX or revision >= low + _BLOCK_REVISIONS:
                yield low, high
                low = revision
            high = revision + 1
        if low is not None:
            yield low, high


@final
class Survivors:
    """The events at or before the compact revision that survive the compaction."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._compact_revision = reader.compact_revision
        self._first_survives = RevisionSet()  # revisions whose first change survives
        self._later_survives = RevisionSet()  # revisions in which a change other than the first survives
        self.revisions = RevisionSet()  # revisions in which some change may survive

    async def find(self, budget: Budget) -> None:
        """Scan all keys to find the revisions that have surviving changes."""
        if not self._compact_revision:
            return
        # This yields each key's newest change at or before the compact revision.
        versions = Versions(
            self._reader, low=b"", high=None, oldest=self._compact_revision, newest=self._compact_revision
        )
        while not versions.done:
            for _, revision, sub in map(schema.split_version, puts_among(versions.next())):
                self.revisions.add(revision)
                if sub > 0:
                    self._later_survives.add(revision)
                else:
                    self._first_survives.add(revision)
            await budget.pause_if_spent()
        self.revisions.add(self._compact_revision)  # for the deletions at exactly that revision

    def includes(self, key: bytes, revision: int, sub: int, is_delete: bool) -> bool:
        """Whether this event survives the compaction. `sub` is its position within the revision, from 0."""
        if revision > self._compact_revision:
            return True
        if is_delete:
            return revision == self._compact_revision
        if sub == 0:
            return revision in self._first_survives
        if revision not in self._later_survives:
            return False
        # The set does not say which of the revision's later changes survive, so look up the key's newest change.
        return version_at(self._reader, key, self._compact_revision) == (revision, sub, is_delete)
