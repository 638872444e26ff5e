"""EngineReader: what the store and its views have in common, since both read only committed rows.

These attributes say how far back the history reaches:

    first_revision     the oldest revision that any key retains, or 0 if nothing is pruned
    horizon            the same for each key, since a prefix may have a shorter retention
    pruned             like `horizon`, but also counts the messages that topics have dropped because of their limits
    kept               the prefixes whose horizon no longer moves
    indexed_revision   from here on, changes can be looked up by key; `first_revision`, unless that index is incomplete

The table `latest` has the current KeyValue of each key. A row is *stale* if it remains after its lease was revoked.
The inherited attribute `ended` lists those leases, and `hides` tells whether a row belongs to one of them.
"""

from abc import abstractmethod
from typing import Final

from kvstore.common.key_ranges import contains
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine import Engine
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.kept import KeptPrefixes
from kvstore.store.state.mvcc.latest import LatestScan, StaleRange, StoredScan, hides
from kvstore.store.state.mvcc.reader import NOTHING_EXPIRED, Reader
from kvstore.store.state.mvcc.scans import LARGE, Scan, ScanBack
from kvstore.store.state.mvcc.slices import BACKGROUND_REST, BACKGROUND_SLICE_NS, BACKUP_REST, BACKUP_SLICE_NS, Budget
from kvstore.store.state.mvcc.store_options import StoreOptions
from kvstore.store.state.mvcc.ttls import deadline_keys, deadline_row, ttl_rows

EXPIRED_COUNTED_MAX: Final = 256  # `count_expired` gives up after this many deadlines


class EngineReader(Reader):
    first_revision: int
    horizon: Horizon
    pruned: Horizon
    kept: KeptPrefixes
    indexed_revision: int
    stale_range: StaleRange  # the part of `latest` that may have stale rows
    checked_leases: dict[int, int]  # lease -> a revision at which all its bindings were found valid (leases.py)

    def __init__(self, engine: Engine, options: StoreOptions) -> None:
        self.engine = engine
        self.options = options
        self.responses = options.responses  # the memory limit that all responses share

    @property
    def latest_revision(self) -> int:
        return self.current_revision

    def get_latest(self, key: bytes) -> bytes | None:
        kv = self.engine.get_latest(key)
        if kv is None or not self.ended:
            return kv
        is_stale = hides(self.ended, kv)
        return None if is_stale else kv

    def read_ahead(self, keys: list[bytes]) -> dict[bytes, bytes | None]:
        """Like `get_latest` for a batch of keys. The result omits keys for which batching would not be faster."""
        kvs: dict[bytes, bytes | None] = {}
        keys = list(dict.fromkeys(keys))  # the messages of a topic often share one key
        if len(keys) > 1 and not self.ended:  # a batch read would not skip stale rows
            for position, row in enumerate(self.engine.latest_rows(keys)):
                needs_second_read = row is not None and row[0] == LARGE  # the row only points to a large value
                if not needs_second_read:
                    kvs[keys[position]] = row
        return kvs

    def scan_latest(self, low: bytes, high: bytes | None) -> LatestScan:
        scan = self.scan(*schema.latest_rows(low, high))
        stale_leases = self.ended if self.may_have_stale_rows(low, high) else {}
        return StoredScan(scan, stale_leases)

    def may_have_stale_rows(self, low: bytes, high: bytes | None) -> bool:
        return self.stale_range.overlaps(*schema.latest_rows(low, high))

    def has_lease(self, lease: int) -> bool:
        return self.engine.get(schema.lease_row(lease)) is not None

    def get_ttl(self, key: bytes) -> bytes | None:
        return self.engine.get(schema.TTL + key)

    def has_ttl_records(self) -> bool:
        """Whether the history may have records of TTLs. If not, readers skip the lookup."""
        return True

    @abstractmethod
    def deadline_scan_start(self) -> bytes:
        """Return the row key at which to start a scan of TTL deadlines. No deadline is stored before it."""

    def count_expired(self, low: bytes, high: bytes | None) -> int | None:
        """Count the keys of [low, high) that have expired but are not deleted yet. None means too many to count."""
        expired_until = self.expired_until()
        if expired_until == NOTHING_EXPIRED:
            return 0
        range_has_ttls = bool(self.scan(*ttl_rows(low, high)).keys(1))
        if not range_has_ttls:
            return 0

        scan = self.scan(self.deadline_scan_start(), deadline_row(expired_until + 1))
        due_keys = deadline_keys(scan.keys(EXPIRED_COUNTED_MAX))
        if not scan.done:
            return None

        count = 0
        for key in due_keys:
            if not contains(low, high, key):
                continue
            kv = self.get_latest(key)
            # The deadline may be outdated, if the key has been deleted or put again since.
            if kv is not None and self.deadline_of(key, kv) <= expired_until:
                count += 1
        return count

    def get(self, row: bytes) -> bytes | None:
        return self.engine.get(row)

    def get_first(self, rows: list[bytes]) -> list[bytes | None]:
        return self.engine.get_first(rows)

    def scan(self, low: bytes, high: bytes) -> Scan:
        return self.engine.scan(low, high)

    def scan_back(self, low: bytes, high: bytes) -> ScanBack:
        """Scan rows in reverse order."""
        return self.engine.scan_back(low, high)

    def budget(self) -> Budget:
        """Return a time slice. Once it is spent, the work pauses so that the event loop can run."""
        return Budget(self.options.clock, self.options.slice_ns)

    def background_budget(self) -> Budget:
        """Return a throttled budget, for work that no client waits for."""
        return Budget(self.options.clock, min(self.options.slice_ns, BACKGROUND_SLICE_NS), BACKGROUND_REST)

    def backup_budget(self) -> Budget:
        """Return the budget for writing a snapshot file, which takes seconds and is not urgent."""
        slice_ns = min(self.options.slice_ns, BACKUP_SLICE_NS)
        return Budget(self.options.clock, slice_ns, BACKUP_REST, is_eager=True)
