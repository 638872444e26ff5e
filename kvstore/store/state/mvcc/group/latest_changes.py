"""LatestChanges: the uncommitted changes of `latest`, the table with the current KeyValue of each key.

They stay in memory until the commit, so a key that changes often is written once. There are three kinds:

    set          puts or deletes one key                         the commit writes its row
    clear        deletes a range of very many keys               the commit writes one range tombstone
    mark_stale   deletes keys of a lease that has very many      their rows stay for a while, and readers skip them
"""

from bisect import bisect_left, insort
from typing import final

from rocksdict import WriteBatch

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.intervals import Intervals, add_interval
from kvstore.store.state.mvcc.latest import NOWHERE, StaleRange
from kvstore.store.state.mvcc.reads.creation_order import Bounds, CreationOrder, CreationOrders
from kvstore.store.state.mvcc.store import MvccStore


@final
class LatestChanges:
    def __init__(self, large_bytes: int) -> None:
        self.overlay: dict[bytes, bytes | None] = {}  # key -> its new KeyValue, or None if it was deleted
        self.sorted_keys: list[bytes] | None = None  # caches `written_keys`, once that has been called
        self.cleared_intervals: Intervals = []
        self._stale_range = NOWHERE

        # A KeyValue of at least `large_bytes` is stored only in its event, to which the row of `latest` points.
        self.large_bytes = large_bytes
        self.large_event_rows: dict[bytes, bytes] = {}  # key -> the row of that event

        # The caller of `set` keeps these up to date.
        self.created_keys: list[bytes] = []
        self.deleted_keys: list[bytes] = []
        self.deleted_bytes = 0  # the size of the KeyValues of `deleted_keys`

        # The creation orders that requests have read, and how many of the created and deleted keys they include.
        self._orders: CreationOrders | None = None
        self._ordered_creations = 0
        self._ordered_deletions = 0
        self._copied_orders: set[Bounds] = set()

    def written_keys(self) -> list[bytes]:
        """Return the overlay's live keys in order."""
        if self.sorted_keys is None:
            self.sorted_keys = sorted([key for key, kv in self.overlay.items() if kv is not None])
        return self.sorted_keys

    def set(self, key: bytes, kv: bytes | None) -> None:
        """Change a key in the overlay, and keep the sorted list of its live keys up to date."""
        if self.sorted_keys is not None:
            was_live = self.overlay.get(key) is not None
            if kv is None and was_live:
                del self.sorted_keys[bisect_left(self.sorted_keys, key)]
            elif kv is not None and not was_live:
                insort(self.sorted_keys, key)
        self.overlay[key] = kv

    def clear(self, low: bytes, high: bytes | None) -> None:
        add_interval(self.cleared_intervals, *schema.latest_rows(low, high))
        written = self.written_keys()
        first = bisect_left(written, low)
        end = len(written) if high is None else bisect_left(written, high)
        for key in written[first:end]:
            del self.overlay[key]
        del written[first:end]

    def mark_stale(self, keys: list[bytes]) -> None:
        """Note where a revoke leaves stale rows, and delete its keys from the overlay. `keys` must be sorted."""
        if keys:
            self._stale_range = self._stale_range.union(StaleRange(*schema.latest_rows(keys[0], keys[-1] + b"\0")))
        for key in keys:
            if key in self.overlay:
                self.set(key, None)

    def _has_bulk_deletes(self) -> bool:
        """Whether keys were deleted that `deleted_keys` does not list."""
        return bool(self.cleared_intervals) or self._stale_range is not NOWHERE

    def creation_order(self, store: MvccStore, bounds: Bounds) -> CreationOrder | None:
        """Return the cached order of a range, with these changes in it."""
        if self._has_bulk_deletes():
            return None
        orders = self._updated_orders()
        # Updating a copy is not metered, so it happens only once. If that copy is discarded, the range is scanned.
        if bounds not in self._copied_orders and bounds in store.creation_orders.by_bounds:
            self._copied_orders.add(bounds)
            order = store.creation_orders.by_bounds[bounds].copy()  # other readers must not see these changes yet
            order.update(self.created_keys + self.deleted_keys, self.overlay)
            orders.keep(order)
        return orders.by_bounds.get(bounds)

    def keep_creation_order(self, order: CreationOrder) -> None:
        if not self._has_bulk_deletes():
            self._updated_orders().keep(order)

    def _updated_orders(self) -> CreationOrders:
        if self._orders is None:
            self._orders = CreationOrders()
        keys = self.created_keys[self._ordered_creations :] + self.deleted_keys[self._ordered_deletions :]
        self._orders.update(keys, self.overlay)
        self._ordered_creations = len(self.created_keys)
        self._ordered_deletions = len(self.deleted_keys)
        return self._orders

    def write(self, batch: WriteBatch) -> None:
        for position in range(0, len(self.cleared_intervals), 2):  # lower and upper bounds alternate
            batch.delete_range(self.cleared_intervals[position], self.cleared_intervals[position + 1])
        # Write single keys after the range deletions. Any overlay key in a deleted range was put after that deletion.
        put = batch.put
        large_bytes = self.large_bytes
        for key, kv in self.overlay.items():
            if kv is None:
                batch.delete(schema.LATEST + key)
            else:
                put(schema.LATEST + key, kv if len(kv) < large_bytes else self.large_event_rows[key])

    def committed(self, store: MvccStore) -> None:
        """Update the store's range of stale rows and its caches. Call this once the batch is written."""
        if self._stale_range is not NOWHERE:
            store.stale_range = store.stale_range.union(self._stale_range)
            store.key_counts.drop(self._stale_range.low, self._stale_range.high)
        if self.cleared_intervals:
            store.key_counts.drop(self.cleared_intervals[0], self.cleared_intervals[-1])
        store.key_counts.update(store.engine, self.created_keys, self.deleted_keys)
        if store.creation_orders.by_bounds or self._orders is not None:
            self._commit_orders(store.creation_orders)

    def _commit_orders(self, stored: CreationOrders) -> None:
        if self._has_bulk_deletes():
            stored.by_bounds.clear()
            return
        stored.update(self.created_keys + self.deleted_keys, self.overlay)
        for order in self._updated_orders().by_bounds.values():
            stored.keep(order)
