"""The size of a history in which some keys are pruned further than others.

The size marks of live.py record what was written, not what pruning has left of it. So the revisions in which some keys
are pruned are measured by reading their events. The sizes are cached in parts of consecutive revisions, and a part is
read again only after more of it has been pruned.

A *size mark* records how many bytes had been written by a revision, and there is one for every MARK_BYTES. A `Horizon`
maps each key to the revision before which it is pruned. So the history has two sections:

    lowest revision of the horizon ....... highest revision of the horizon ....... compact revision
                 partly pruned: read from events             unpruned: taken from size marks
"""

from collections.abc import AsyncGenerator
from typing import Final, NamedTuple, final

from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.retention import SLACK, first_with, written_at
from kvstore.mvcc.live import MARK_BYTES
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.walk import walk

CHANGE_BYTES: Final = 64  # added to the size of each change, for its row keys and its share of the entry's record


async def retained(
    store: MvccStore, horizon: Horizon, first: int, end: int, budget: Budget
) -> AsyncGenerator[tuple[int, int], None]:
    """Yield the revision and the size of each change in the revisions [first, end) that `horizon` does not prune."""
    async for rows in walk(store.scan, schema.event_from(first), schema.event_from(end), budget):
        for row, event in rows:
            key = event_key(event)
            revision, _ = schema.split_event(row)
            if revision >= horizon.at(key):
                yield revision, len(event) + len(key) + CHANGE_BYTES


class _Part(NamedTuple):
    """The size of the retained changes in the revisions [first, end)."""

    first: int
    end: int
    size: int

    @property
    def adds_no_revision(self) -> bool:
        return self.first == self.end

    def overlaps(self, first: int, end: int) -> bool:
        return max(self.first, first) < min(self.end, end)


@final
class HistorySize:
    """Measures the history for a horizon, and keeps the results for the next measurement."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._horizon = Horizon()
        self._parts: list[_Part] = []  # the measured sizes of the revisions in which only some keys are pruned

    @property
    def bytes(self) -> int:
        """The size of the history before the compact revision, when pruned to the horizon that was measured last."""
        partly_pruned_bytes = sum([part.size for part in self._parts])
        return partly_pruned_bytes + self._unpruned_bytes()

    def _unpruned_bytes(self) -> int:
        """Return the size of the revisions in which no key is pruned, from the size marks (live.py)."""
        store = self._store
        last_pruned = self._horizon.highest() - 1
        written_by_last_pruned = written_at(store, last_pruned)

        # Start at the first mark after the pruned revisions, so that no pruned change is included.
        next_mark = first_with(store, written_by_last_pruned + 1, store.compact_revision)
        written_by_next_mark = written_at(store, next_mark)
        if written_by_next_mark <= written_by_last_pruned:
            return 0  # there is no such mark
        return max(store.live.base_written - written_by_next_mark, 0)

    async def measure(self, horizon: Horizon) -> None:
        """Measure the revisions in which `horizon` prunes only some keys. Cached parts are reused if still valid."""
        budget = self._store.background_budget()
        changed_intervals = _changed_intervals(self._horizon, horizon)
        end = horizon.highest()
        sentinel = _Part(end, end, size=0)  # makes the loop read the revisions after the last cached part

        parts: list[_Part] = []
        measured_until = min(horizon.revisions)
        for cached in [*self._parts, sentinel]:
            await budget.pause_if_spent()
            is_outdated = any(cached.overlaps(*interval) for interval in changed_intervals)
            if is_outdated:
                continue

            # Read the gap before the cached part, and then reuse that part.
            async for revision, size in retained(self._store, horizon, measured_until, cached.first, budget):
                _append(parts, _Part(measured_until, revision + 1, size))
                measured_until = revision + 1
            _append(parts, _Part(measured_until, cached.end, cached.size))
            measured_until = cached.end

        self._horizon = horizon
        self._parts = parts

    def due_revision(self, limit: int) -> int:
        """Return the revision before which all keys must be pruned for the history to fit, or 0."""
        store = self._store
        excess = self.bytes - limit
        if excess <= limit // SLACK:  # tolerate a small excess, so that pruning runs less often
            return 0

        for part in self._parts:
            excess -= part.size
            if excess <= 0:
                return part.end
        # Dropping all partly pruned revisions is not enough, so keep only the last `limit` bytes that were written.
        return first_with(store, store.live.base_written - limit, store.compact_revision)


def _append(parts: list[_Part], part: _Part) -> None:
    """Append a part, or merge it into the last one if both are small. A revision is never split between parts."""
    if parts:
        last = parts[-1]
        merged = _Part(last.first, part.end, last.size + part.size)
        if part.adds_no_revision or merged.size <= MARK_BYTES:
            parts[-1] = merged
            return
    if part.first < part.end:
        parts.append(part)


def _changed_intervals(old: Horizon, new: Horizon) -> set[tuple[int, int]]:
    """Return the revisions [first, end) in which the two horizons retain different changes."""
    intervals = set()
    for _, old_revision, new_revision in old.beside(new):
        if old_revision != new_revision:
            first, end = sorted((old_revision, new_revision))
            intervals.add((first, end))
    return intervals
