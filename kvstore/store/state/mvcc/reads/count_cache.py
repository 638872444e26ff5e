"""CountCache: the key counts of the intervals that were counted last. Without it, counts only take longer.

Even one page of a listing reports the total number of keys. So the first long count saves what it has scanned:

    builder = cache.begin(low, high, keys_min)
    builder.add_block(rows)       for each chunk of the scan; commits may happen in between
    builder.finish()              or `abandon`, if the scan did not reach its end
    cache.count(engine, ...)      now answers for any range within [low, high)

All bounds are row keys of the database.
"""

from typing import Final, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine import Engine
from kvstore.store.state.mvcc.reads.counts import KeyCounts, RowChange

COUNTS_MAX: Final = 8  # maximum number of intervals with cached counts
# A scan's result is discarded if more keys change while it runs. Applying this many changes takes 5 ms.
PENDING_CHANGES_MAX: Final = 10_000


@final
class CountCache:
    def __init__(self) -> None:
        self._cached: list[KeyCounts] = []  # newest first
        self._builder: CountsBuilder | None = None  # that of the running scan

    def count(self, engine: Engine, low: bytes, high: bytes) -> int | None:
        """Return the number of keys in [low, high), or None if no cached interval covers that range."""
        for counts in self._cached:
            if counts.covers(low, high):
                return counts.count(engine, low, high)
        return None

    def begin(self, low: bytes, high: bytes, keys_min: int) -> CountsBuilder | None:
        """Return a builder, or None if another one is in use. Fewer than `keys_min` keys will not be cached."""
        if self._builder is not None:
            return None
        self._builder = CountsBuilder(self, low, high, keys_min)
        return self._builder

    def release(self, builder: CountsBuilder) -> bool:
        """Make way for the next builder. Returns False if `drop` has invalidated this one."""
        if builder is not self._builder:
            return False
        self._builder = None
        return True

    def add(self, counts: KeyCounts) -> None:
        others = [cached for cached in self._cached if not counts.covers(cached.low, cached.high)]
        self._cached = [counts, *others[: COUNTS_MAX - 1]]

    def update(self, engine: Engine, created_keys: list[bytes], deleted_keys: list[bytes]) -> None:
        """Update the counts after a commit that has created and deleted these keys."""
        if not self._cached and self._builder is None:
            return
        changes = [(schema.LATEST + key, 1) for key in created_keys]
        changes += [(schema.LATEST + key, -1) for key in deleted_keys]
        for counts in self._cached:
            counts.update(engine, changes)
        if self._builder is not None:
            self._builder.pending_changes += changes

    def drop(self, low: bytes, high: bytes) -> None:
        """Discard the counts of [low, high). Call this after bulk changes that bypass `update`."""
        remaining: list[KeyCounts] = []
        for counts in self._cached:
            remaining += counts.parts_outside(low, high)
        self._cached = remaining[:COUNTS_MAX]
        if self._builder is not None and self._builder.overlaps(low, high):
            self._builder = None


@final
class CountsBuilder:
    """Collects the counts of a running scan of [low, high)."""

    def __init__(self, cache: CountCache, low: bytes, high: bytes, keys_min: int) -> None:
        self._cache = cache
        self.low = low
        self.high = high
        self._keys_min = keys_min
        self._block_starts = [low]
        self._block_counts = [0]
        self.pending_changes: list[RowChange] = []  # committed since the scan began, so the scan does not see them

    def overlaps(self, low: bytes, high: bytes) -> bool:
        return low < self.high and self.low < high

    def add_block(self, rows: list[bytes]) -> None:
        """Add the scan's next rows as one block. The rows must be consecutive and in order."""
        if self._block_counts[-1]:  # only the first call finds an empty block to fill
            self._block_starts.append(rows[0])
            self._block_counts.append(0)
        self._block_counts[-1] += len(rows)

    def finish(self) -> None:
        """Cache the counts, if they are still valid and worth it."""
        if not self._cache.release(self):
            return
        if len(self.pending_changes) > PENDING_CHANGES_MAX or sum(self._block_counts) < self._keys_min:
            return

        counts = KeyCounts(self._block_starts, self._block_counts, self.high)
        for row, delta in self.pending_changes:
            counts.adjust(row, delta)
        self._cache.add(counts)

    def abandon(self) -> None:
        self._cache.release(self)
