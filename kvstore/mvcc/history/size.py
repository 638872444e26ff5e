"""The size of a history in which some keys are pruned further than others.

The size marks of live.py record what was written, not what pruning has left of it. So the revisions in which some keys
are pruned are measured by reading their events. The sizes are cached for runs of consecutive revisions, and a run is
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
from kvstore.mvcc.history.retention import NOTHING_DUE, SLACK, bytes_written_by, first_revision_reaching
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


class _Measurement(NamedTuple):
    """The size of the retained changes in the revisions [first, end)."""

    first: int
    end: int
    size: int

    def overlaps(self, first: int, end: int) -> bool:
        return max(self.first, first) < min(self.end, end)


@final
class _Tally:
    """Collects the sizes of consecutive revisions into measurements of about MARK_BYTES each."""

    def __init__(self, first_revision: int) -> None:
        self.measurements: list[_Measurement] = []
        self.end = first_revision  # the first revision that is not covered yet

    def extend_to(self, end: int, size: int) -> None:
        """Cover the revisions before `end`, which add `size` bytes. A revision is never split between measurements."""
        first = self.end
        self.end = end
        if self.measurements:
            last = self.measurements[-1]
            continues_last_revision = first == end
            if continues_last_revision or last.size + size <= MARK_BYTES:
                self.measurements[-1] = _Measurement(last.first, end, last.size + size)
                return
        if first < end:
            self.measurements.append(_Measurement(first, end, size))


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
        store = self._store
        last_pruned = self._horizon.highest() - 1
        written_by_last_pruned = bytes_written_by(store, last_pruned)

        # Start at the first mark after the pruned revisions, so that no pruned change is included.
        next_mark = first_revision_reaching(store, written_by_last_pruned + 1, store.compact_revision)
        written_by_next_mark = bytes_written_by(store, next_mark)
        if written_by_next_mark <= written_by_last_pruned:
            return 0  # there is no such mark
        return max(store.live.base_written - written_by_next_mark, 0)

    async def measure(self, horizon: Horizon) -> None:
        """Measure the revisions in which `horizon` prunes only some keys.

        For example, "logs/" was pruned to revision 40 at the last call, and is now pruned to revision 50. Only the
        measurements that overlap the revisions [40, 50) are outdated. The others are reused, and the gaps are read.
        """
        budget = self._store.background_budget()
        changed_intervals = _changed_intervals(self._horizon, horizon)
        tally = _Tally(first_revision=min(horizon.revisions))

        async def read_gap_before(end: int) -> None:
            async for revision, size in retained(self._store, horizon, tally.end, end, budget):
                tally.extend_to(revision + 1, size)

        for cached in self._measurements:
            await budget.pause_if_spent()
            is_outdated = any(cached.overlaps(*interval) for interval in changed_intervals)
            if not is_outdated:
                await read_gap_before(cached.first)
                tally.extend_to(cached.end, cached.size)

        await budget.pause_if_spent()
        first_unpruned = horizon.highest()
        await read_gap_before(first_unpruned)
        tally.extend_to(first_unpruned, size=0)  # the revisions after the last retained change have been read too

        self._horizon = horizon
        self._measurements = tally.measurements

    def due_revision(self, limit: int) -> int:
        """Return the revision before which all keys must be pruned for the history to fit, or NOTHING_DUE."""
        store = self._store
        excess = self.bytes - limit
        if excess <= limit // SLACK:  # tolerate a small excess, so that pruning runs less often
            return NOTHING_DUE

        for measurement in self._measurements:
            excess -= measurement.size
            if excess <= 0:
                return measurement.end
        # Dropping all partly pruned revisions is not enough, so keep only the last `limit` bytes that were written.
        return first_revision_reaching(store, store.live.base_written - limit, store.compact_revision)


def _changed_intervals(old: Horizon, new: Horizon) -> set[tuple[int, int]]:
    """Return the revisions [first, end) in which the two horizons retain different changes."""
    intervals = set()
    for _, old_revision, new_revision in old.zip_steps(new):
        if old_revision != new_revision:
            first, end = sorted((old_revision, new_revision))
            intervals.add((first, end))
    return intervals
