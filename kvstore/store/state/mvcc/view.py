"""ReadView: a consistent state of the store, for reads that pause while writes go on.

    with store.view() as view:
        scan = view.scan_latest(b"a", b"z")    # shows no write that is made after the view

Until the store's next write, a view reads the store directly, which is faster. After that, it reads through a RocksDB
iterator that it has opened at the start, and that keeps showing the rows as they were then.
"""

import asyncio
from typing import final

from rocksdict import RdictIter

from kvstore.auth.table import AuthTable
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import ERASED_TAIL
from kvstore.store.state.mvcc.engine_reader import EngineReader
from kvstore.store.state.mvcc.reads.count_cache import CountsBuilder
from kvstore.store.state.mvcc.reads.creation_order import Bounds, CreationOrder, CreationOrders
from kvstore.store.state.mvcc.reads.page_counts import PageCounts
from kvstore.store.state.mvcc.scans import CHUNK_BYTES, Scan, ScanBack, value_in
from kvstore.store.state.mvcc.slices import READ_SLICE_NS, Budget


class ViewedStore(EngineReader):
    """What a view needs of its store."""

    writes: int  # how many batches have been written
    auth: AuthTable
    erasures: int  # how many erasures of old values were requested
    page_counts: PageCounts
    creation_orders: CreationOrders
    read_queue: asyncio.Lock  # long reads queue here for their next time slice


@final
class ReadView(EngineReader):
    """The store as it was when the view was made, whatever has been applied or compacted since.

    Close a view after use, because it keeps files and memory in use. Several scans of one view may be interleaved. A
    scan also keeps the files for as long as it exists, so a generator must not hold a scan while it yields.
    """

    def __init__(self, store: ViewedStore) -> None:
        super().__init__(store.engine, store.options)

        # Frozen at creation.
        self.current_revision = store.current_revision
        self.compact_revision = store.compact_revision
        self.first_revision = store.first_revision
        self.horizon = store.horizon  # a read of the history fails before this
        self.pruned = store.pruned  # a read of the history skips the events before this
        self.kept = store.kept
        self.indexed_revision = store.indexed_revision  # from here on, changes can be looked up by key
        self.ended = store.ended  # leases whose deleted keys still have rows, which reads skip
        self.stale_range = store.stale_range  # where such rows may be
        self.auth = store.auth
        self.erasures = store.erasures
        self._writes_at_creation = store.writes
        self._expired_until = store.expired_until()  # keys with a TTL deadline up to this time have expired
        self._deadline_scan_start = store.deadline_scan_start()

        # Shared with the store.
        self._store = store
        self.checked_leases = store.checked_leases
        self.cold = store.engine.cold  # prefetches rows from the disk in threads
        self.page_counts = store.page_counts  # how many keys follow the pages that were served recently

        self._iterator: RdictIter | None = store.engine.iterator()  # None after `close`

    @property
    def _is_current(self) -> bool:
        """Whether the store is unchanged since the view was made."""
        return self._writes_at_creation == self._store.writes

    def budget(self) -> Budget:
        return Budget(self.options.clock, min(self.options.slice_ns, READ_SLICE_NS), queue=self._store.read_queue)

    def log_time(self) -> int:
        return self._store.log_time()

    def expired_until(self) -> int:
        return self._expired_until

    def deadline_scan_start(self) -> bytes:
        return self._deadline_scan_start

    def get_ttl(self, key: bytes) -> bytes | None:
        if self._is_current:
            return super().get_ttl(key)
        assert self._iterator is not None, "a closed view was read"
        return value_in(self._iterator, schema.TTL + key)

    def get_latest(self, key: bytes) -> bytes | None:
        if self._is_current:
            return super().get_latest(key)
        rows = self.scan_latest(key, key + b"\0").rows(1)
        if not rows:
            return None
        _, kv = rows[0]
        return kv

    def read_ahead(self, keys: list[bytes]) -> dict[bytes, bytes | None]:
        return super().read_ahead(keys) if self._is_current else {}

    def has_lease(self, lease: int) -> bool:
        row = schema.lease_row(lease)
        return bool(self.scan(row, row + b"\0").keys(1))

    def get(self, row: bytes) -> bytes | None:
        """Read a row of the history.

        Such a row changes only if it is pruned or erased. So the faster read of the live store is tried first, even
        after a write. That needs no iterator, and so also works on a closed view.
        """
        value = super().get(row)
        return value if self._is_current else self._as_it_was(row, value)

    def get_first(self, rows: list[bytes]) -> list[bytes | None]:
        current_values = super().get_first(rows)
        if self._is_current:
            return current_values
        values: list[bytes | None] = []
        size = 0
        for row, current in zip(rows, current_values, strict=False):
            value = self._as_it_was(row, current)
            values.append(value)
            size += len(value or b"")
            if size >= CHUNK_BYTES:
                break
        return values

    def _as_it_was(self, row: bytes, current: bytes | None) -> bytes | None:
        if self._iterator is not None and (current is None or current.endswith(ERASED_TAIL)):
            return value_in(self._iterator, row)  # the row may have been pruned or erased after the view was made
        return current

    def scan(self, low: bytes, high: bytes) -> Scan:
        if self._is_current:
            return super().scan(low, high)
        assert self._iterator is not None, "a closed view was read"
        return Scan(self.engine, self._iterator, low, high)

    def scan_back(self, low: bytes, high: bytes) -> ScanBack:
        if self._is_current:
            return super().scan_back(low, high)
        assert self._iterator is not None, "a closed view was read"
        return ScanBack(self.engine, self._iterator, low, high)

    def count_latest(self, low: bytes, high: bytes | None) -> int | None:
        """Return the cached number of keys, or None if it is unknown. The cache describes only the current state."""
        return self._store.count_latest(low, high) if self._is_current else None

    def begin_counts(self, low: bytes, high: bytes | None) -> CountsBuilder | None:
        """Return a builder that fills that cache, or None if the counts cannot be cached."""
        return self._store.begin_counts(low, high) if self._is_current else None

    def creation_order(self, bounds: Bounds) -> CreationOrder | None:
        return self._store.creation_orders.by_bounds.get(bounds) if self._is_current else None

    def keep_creation_order(self, order: CreationOrder) -> None:
        if self._is_current:
            self._store.creation_orders.keep(order)

    def close(self) -> None:
        self._iterator = None

    def __enter__(self) -> ReadView:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
