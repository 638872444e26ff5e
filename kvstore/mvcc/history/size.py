"""The size of a history in which some keys are pruned further than others.

The size marks of live.py record what was written, not what pruning has left of it. So the revisions in which some keys
are pruned are measured by reading their events. The sizes are cached in parts of consecutive revisions, and a part is
read again only after more of it has been pruned.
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
            key, revision = event_key(event), schema.split_event(row)[0]
            if revision >= horizon.at(key):
                yield revision, len(event) + len(key) + CHANGE_BYTES


class _Part(NamedTuple):
    first: int
    end: int
    size: int


@final
class HistorySize:
    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._horizon = Horizon()
        self._parts: list[_Part] = []  # the measured sizes of the revisions in which only some keys are pruned

    @property
    def bytes(self) -> int:
        """The size of the history before the compact revision, when pruned to the horizon that was measured last."""
        # For the unpruned revisions, use the running totals of written bytes (live.py). Start at the first total after
        # the pruned revisions, so that no pruned change is included.
        store = self._store
        before = written_at(store, self._horizon.highest() - 1)
        marked = written_at(store, first_with(store, before + 1, store.compact_revision))
        whole = store.live.base_written - marked if marked > before else 0
        return sum([part.size for part in self._parts]) + max(whole, 0)

    async def measure(self, horizon: Horizon) -> None:
        at, last, budget = min(horizon.revisions), horizon.highest(), self._store.background_budget()
        moved = {(min(old, new), max(old, new)) for _, old, new in self._horizon.beside(horizon) if old != new}
        parts: list[_Part] = []
        for known in [*self._parts, _Part(last, last, 0)]:
            await budget.pause_if_spent()
            if known.first < known.end and any(low < known.end and known.first < high for low, high in moved):
                continue
            async for revision, size in retained(self._store, horizon, at, known.first, budget):
                _append(parts, _Part(at, revision + 1, size))
                at = revision + 1
            _append(parts, _Part(at, known.end, known.size))
            at = known.end
        self._horizon, self._parts = horizon, parts

    def due_revision(self, limit: int) -> int:
        """Return the revision before which all keys must be pruned for the history to fit, or 0."""
        store, excess = self._store, self.bytes - limit
        if excess <= limit // SLACK:
            return 0
        for part in self._parts:
            excess -= part.size
            if excess <= 0:
                return part.end
        return first_with(store, store.live.base_written - limit, store.compact_revision)


def _append(parts: list[_Part], part: _Part) -> None:
    """Append a part, or merge it into the last one if both are small. A revision is never split between parts."""
    if parts and (part.first == part.end or parts[-1].size + part.size <= MARK_BYTES):
        parts[-1] = _Part(parts[-1].first, part.end, parts[-1].size + part.size)
    elif part.first < part.end:
        parts.append(part)
