"""The size of a history in which some keys are pruned further than others.

A `Horizon` maps each key to the revision before which it is pruned. A *size mark* records the total bytes written up to
a revision, once for every MARK_BYTES. That total includes changes that were pruned later, so marks are of use only
where nothing is pruned. The history thus has two sections:

    lowest revision of the horizon ....... highest revision of the horizon ....... compact revision
                 partly pruned: read from events             unpruned: taken from size marks

The sizes of the first section are cached for runs of revisions. A run is read again only after more of it is pruned.
"""

from collections.abc import AsyncGenerator
from typing import Final, NamedTuple, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.retention import NOTHING_DUE, tolerated_excess
from kvstore.store.state.mvcc.history.written_bytes import (
    bytes_written_up_to,
    bytes_written_up_to_compaction,
    first_revision_reaching,
    revision_preceding_compaction,
)
from kvstore.store.state.mvcc.live import MARK_BYTES
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.walk import walk

CHANGE_BYTES: Final = 64  # added to the size of each change, for its row keys and its share of the entry's record


async def retained_change_sizes(
    store: MvccStore, horizon: Horizon, first: int, end: int, budget: Budget
) -> AsyncGenerator[tuple[int, int]]:
    """Yield the revision and the size of each change in the revisions [first, end) that `horizon` does not prune."""
    async for rows in walk(store.scan, schema.event_from(first), schema.event_from(end), budget):
        for row, event in rows:
            key = event_key(event)
            revision, _ = schema.split_event(row)
            if revision >= horizon.at(key):
                yield revision, len(event) + len(key) + CHANGE_BYTES


class _Measurement(NamedTuple):
    """The size of the retained changes in the revisions [first, end)."""

    first: int
    end: int
    size: int

    def overlaps(self, first: int, end: int) -> bool:
        return max(self.first, first) < min(self.end, end)


@final
class _Tally:
    """Collects the sizes of consecutive revisions into measurements of about MARK_BYTES each.

    For example, the revisions 1, 2 and 3, each with 40 % of MARK_BYTES, give the measurements [1, 3) and [3, 4).
    """

    def __init__(self, first_revision: int) -> None:
        self.measurements: list[_Measurement] = []
        self.covered_until = first_revision  # exclusive

    def extend_to(self, end: int, size: int) -> None:
        """Cover the revisions before `end`, which add `size` bytes."""
        if self._belongs_to_last(end, size):
            last = self.measurements[-1]
            self.measurements[-1] = _Measurement(last.first, end, last.size + size)
        elif end > self.covered_until:  # an empty run of revisions needs no measurement
            self.measurements.append(_Measurement(self.covered_until, end, size))
        self.covered_until = end

    def _belongs_to_last(self, end: int, size: int) -> bool:
        if not self.measurements:
            return False
        is_same_revision = end == self.covered_until  # the changes of one revision are never split
        return is_same_revision or self.measurements[-1].size + size <= MARK_BYTES


@final
class HistorySize:
    """Measures the history for a horizon, and keeps the results for the next measurement."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._horizon = Horizon()
        self._measurements: list[_Measurement] = []  # for the revisions in which only some keys are pruned

    @property
    def bytes(self) -> int:
        """The size of the history before the compact revision, when pruned to the horizon that was measured last."""
        partly_pruned_bytes = sum([measurement.size for measurement in self._measurements])
        return partly_pruned_bytes + self._unpruned_bytes()

    def _unpruned_bytes(self) -> int:
        """Return the size of the revisions in which no key is pruned, from the size marks (live.py)."""
        last_pruned_revision = self._horizon.highest() - 1
        # Start at the next mark, so that no pruned change is included.
        start_total = _total_of_next_mark(self._store, last_pruned_revision)
        if start_total is None:
            return 0
        return max(bytes_written_up_to_compaction(self._store) - start_total, 0)

    async def measure(self, horizon: Horizon) -> None:
        """Measure the revisions in which `horizon` prunes only some keys.

        For example, "logs/" was pruned to revision 40 at the last call, and is now pruned to revision 50. Only the
        measurements that overlap the revisions [40, 50) are outdated. The others are reused, and the gaps are read.
        """
        budget = self._store.background_budget()
        changed_intervals = _changed_intervals(self._horizon, horizon)
        tally = _Tally(first_revision=min(horizon.revisions))

        for cached in self._measurements:
            await budget.pause_if_spent()
            is_outdated = any(cached.overlaps(*interval) for interval in changed_intervals)
            if not is_outdated:
                await self._read_into(tally, horizon, cached.first, budget)
                tally.extend_to(cached.end, cached.size)

        await budget.pause_if_spent()
        first_unpruned = horizon.highest()
        await self._read_into(tally, horizon, first_unpruned, budget)
        tally.extend_to(first_unpruned, size=0)  # the revisions after the last retained change have been read too

        self._horizon = horizon
        self._measurements = tally.measurements

    async def _read_into(self, tally: _Tally, horizon: Horizon, end: int, budget: Budget) -> None:
        """Extend the tally with the retained changes before the revision `end`."""
        async for revision, size in retained_change_sizes(self._store, horizon, tally.covered_until, end, budget):
            tally.extend_to(revision + 1, size)

    def due_revision(self, limit: int) -> int:
        """Return the revision before which all keys must be pruned for the history to fit, or NOTHING_DUE."""
        store = self._store
        excess = self.bytes - limit
        if excess <= tolerated_excess(limit):  # so that pruning runs less often
            return NOTHING_DUE

        for measurement in self._measurements:
            excess -= measurement.size
            if excess <= 0:
                return measurement.end
        # Dropping all partly pruned revisions is not enough, so keep only the last `limit` bytes that were written.
        return revision_preceding_compaction(store, limit)


def _total_of_next_mark(store: MvccStore, revision: int) -> int | None:
    """Return the total of the first size mark after `revision`, or None if there is none up to the compact revision."""
    total = bytes_written_up_to(store, revision)
    mark_revision = first_revision_reaching(store, total + 1, store.compact_revision)  # totals grow only at marks
    next_total = bytes_written_up_to(store, mark_revision)
    return next_total if next_total > total else None


def _changed_intervals(old: Horizon, new: Horizon) -> set[tuple[int, int]]:
    """Return the revisions [first, end) in which the two horizons retain different changes."""
    intervals = set()
    for _, old_revision, new_revision in old.zip_steps(new):
        if old_revision != new_revision:
            first, end = sorted((old_revision, new_revision))
            intervals.add((first, end))
    return intervals
