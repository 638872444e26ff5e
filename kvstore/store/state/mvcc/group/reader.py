"""UncommittedReader: the store as a request sees it while it is applied, with the changes of earlier requests.

    get_latest(key)  =  overlay[key]            if the key was put or deleted by itself
                   else None                    if it is in an interval that was cleared, or its lease was revoked
                   else the row in the database

The stored table `latest` has the current KeyValue of each key, and `self.latest` has the uncommitted changes to it.
The history is read from the store, without any changes.
"""

from kvstore.common.key_ranges import contains
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.latest_changes import LatestChanges
from kvstore.store.state.mvcc.group.ttl_overlay import TtlOverlay
from kvstore.store.state.mvcc.intervals import add_interval, covers
from kvstore.store.state.mvcc.latest import LatestScan, StoredScan, hides
from kvstore.store.state.mvcc.leases import LeaseOverlay
from kvstore.store.state.mvcc.overlay import OverlayScan, UnchangedRows
from kvstore.store.state.mvcc.reader import NOTHING_EXPIRED, Reader
from kvstore.store.state.mvcc.reads.creation_order import Bounds, CreationOrder
from kvstore.store.state.mvcc.scans import LARGE, Scan, large_kv
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore


class UncommittedReader(Reader):
    """Only reads. Its subclasses make the changes, and advance the revisions, the times and `request_changes`."""

    def __init__(self, store: MvccStore) -> None:
        self.store = store
        self.current_revision = store.current_revision  # as of the last finished request
        self.request_changes = 0  # how many changes the current request has made
        self.compact_revision = store.compact_revision
        self.entry_time = store.last_entry_time  # the time of the current log entry
        self._expired_until = NOTHING_EXPIRED

        # The uncommitted changes.
        self.latest = LatestChanges(store.options.large_bytes)
        self.leases = LeaseOverlay(store)
        self.ttls = TtlOverlay(store.engine, store.deadlines)
        self.ended = store.ended  # revoked leases whose keys may still have rows in `latest`

        # Caches of reads. A txn usually compares a key and then reads or writes it, so `_read_cached` keeps its result.
        self._prefetched: dict[bytes, bytes | None] = {}  # rows of `latest` that `read_ahead` has prefetched
        self._cached_key = b""
        self._cached_kv: bytes | None = None
        self._empty_intervals: list[bytes] = []  # key intervals that scans skip, since they have no live stored rows
        self._has_scanned = False

    @property
    def latest_revision(self) -> int:
        return self.current_revision + 1 if self.request_changes else self.current_revision

    # Single keys

    def get_latest(self, key: bytes) -> bytes | None:
        if key in self.latest.overlay:
            return self.latest.overlay[key]
        return self._get_stored(key)

    def read_ahead(self, keys: list[bytes]) -> None:
        """Prefetch keys that will be needed next. This only saves time.

        Large values are left until they are needed, because together they could take hundreds of megabytes.
        """
        # While the store has revoked leases, their rows are deleted in the background, which outdates prefetched ones.
        if len(keys) > 1 and not self.store.ended:
            distinct = list(dict.fromkeys(keys))  # the messages of a topic often share one key
            self._prefetched = dict(zip(distinct, self.store.engine.latest_rows(distinct), strict=True))
        else:
            self._prefetched = {}

    def _get_stored(self, key: bytes) -> bytes | None:
        if self.latest.cleared_intervals and covers(self.latest.cleared_intervals, schema.LATEST + key):
            return None

        if key in self._prefetched:
            row = self._prefetched[key]
            points_to_event = row is not None and row[0] == LARGE  # a large KeyValue is stored only in its event
            kv = self._read_cached(key, event_row=row) if points_to_event else row
        else:
            kv = self._read_cached(key, event_row=None)

        revoked_leases = self.ended
        if kv is None or not revoked_leases:
            return kv
        return None if hides(revoked_leases, kv) else kv

    def _read_cached(self, key: bytes, event_row: bytes | None) -> bytes | None:
        """Read a KeyValue from the database. Pass `event_row` if the row that holds it is already known."""
        if key != self._cached_key:
            engine = self.store.engine
            self._cached_kv = engine.get_latest(key) if event_row is None else large_kv(engine, event_row)
            self._cached_key = key
        return self._cached_kv

    # Ranges of keys

    def scan_latest(self, low: bytes, high: bytes | None) -> LatestScan:
        # An OverlayScan remembers which intervals have no live rows. That pays off only from the second scan on.
        if not self._has_scanned:
            self._has_scanned = True
            if not self._may_differ_from_stored(low, high):
                return self._scan_stored(*schema.latest_rows(low, high))

        overlay = self.latest.overlay
        stored = UnchangedRows(self._scan_stored, overlay, self._empty_intervals, low, high, self.store.options.clock)
        return OverlayScan(stored, overlay, self.latest.written_keys(), low, high)

    def _may_differ_from_stored(self, low: bytes, high: bytes | None) -> bool:
        if self._empty_intervals or self.ended:
            return True
        return any(contains(low, high, key) for key in self.latest.overlay)

    def _scan_stored(self, low_row: bytes, high_row: bytes) -> LatestScan:
        """Scan the live keys in the database, ignoring the uncommitted changes."""
        return StoredScan(self.store.scan(low_row, high_row), self.ended)

    def mark_range_empty(self, low: bytes, high: bytes | None) -> None:
        """Note that all stored keys of [low, high) are deleted, so that later scans need not read them."""
        add_interval(self._empty_intervals, *schema.latest_rows(low, high))

    def creation_order(self, bounds: Bounds) -> CreationOrder | None:
        return self.latest.creation_order(self.store, bounds)

    def keep_creation_order(self, order: CreationOrder) -> None:
        self.latest.keep_creation_order(order)

    def count_expired(self, low: bytes, high: bytes | None) -> int | None:
        if self._expired_until == NOTHING_EXPIRED or not self.ttls.may_have_any(low, high):
            return 0
        return None

    # The rest of the Reader interface

    def has_lease(self, lease: int) -> bool:
        return self.leases.get(lease) is not None

    def log_time(self) -> int:
        return self.entry_time

    def expired_until(self) -> int:
        return self._expired_until

    def get_ttl(self, key: bytes) -> bytes | None:
        return self.ttls.get(key)

    def get(self, row: bytes) -> bytes | None:
        return self.store.get(row)

    def get_first(self, rows: list[bytes]) -> list[bytes | None]:
        return self.store.get_first(rows)

    def scan(self, low: bytes, high: bytes) -> Scan:
        return self.store.scan(low, high)

    def budget(self) -> Budget:
        return self.store.budget()
