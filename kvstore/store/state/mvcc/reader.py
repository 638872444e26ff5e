"""Reader: the interface through which ranges, events and hashes read rows.

The table `latest` has the current KeyValue of each *live* key. A key whose TTL has expired stays live until it is
deleted: `get_latest` still returns it, but `get_unexpired` does not.

*Log time* is the replicated clock: the time in the log's entries, in nanoseconds. In a range of keys [low, high), a
`high` of None means that there is no upper bound. A `Budget` is a time slice: once it is spent, the work pauses so that
the event loop can run.
"""

from abc import ABC, abstractmethod
from typing import Final

from kvstore.store.state.mvcc.latest import LatestScan, StaleLeases
from kvstore.store.state.mvcc.reads.count_cache import CountsBuilder
from kvstore.store.state.mvcc.reads.creation_order import Bounds, CreationOrder
from kvstore.store.state.mvcc.scans import Scan
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.ttls import deadline_in

NOTHING_EXPIRED: Final = 0  # a log time before every deadline


class Reader(ABC):
    """The store itself, a view of it, or the store with uncommitted changes."""

    current_revision: int  # the newest revision that can be read by its number
    compact_revision: int  # the oldest revision that can be read by its number
    ended: StaleLeases  # revoked leases whose keys may still have rows, which readers must skip

    @property
    @abstractmethod
    def latest_revision(self) -> int:
        """The revision that `latest` shows. Within a write it can be above `current_revision`."""

    @abstractmethod
    def get_latest(self, key: bytes) -> bytes | None:
        """The encoded KeyValue of a live key."""

    @abstractmethod
    def scan_latest(self, low: bytes, high: bytes | None) -> LatestScan:
        """The live keys of [low, high)."""

    @abstractmethod
    def has_lease(self, lease: int) -> bool:
        """Whether there is such a lease."""

    @abstractmethod
    def get(self, row: bytes) -> bytes | None:
        """Read a row that is immutable once visible, that is, a row of `events` or `records`."""

    @abstractmethod
    def get_first(self, rows: list[bytes]) -> list[bytes | None]:
        """Like `get` for each row, but stop once the values have about 256 KiB."""

    @abstractmethod
    def scan(self, low: bytes, high: bytes) -> Scan:
        """Rows of any kind but `latest`."""

    @abstractmethod
    def budget(self) -> Budget: ...

    @abstractmethod
    def log_time(self) -> int:
        """The log time now. Within a write it is the time of the entry."""

    @abstractmethod
    def expired_until(self) -> int:
        """Return the log time against which to check deadlines, or NOTHING_EXPIRED if none needs checking."""

    @abstractmethod
    def get_ttl(self, key: bytes) -> bytes | None:
        """Return a key's stored TTL: its deadline, and the mod revision that it is for."""

    def deadline_of(self, key: bytes, kv: bytes) -> int:
        """Return when a live key expires, or NEVER. `kv` is what get_latest(key) returns."""
        return deadline_in(self.get_ttl(key), kv)

    def get_unexpired(self, key: bytes) -> bytes | None:
        """Like `get_latest`, but returns None for an expired key that has not been deleted yet, as clients expect."""
        kv = self.get_latest(key)
        if kv is None:
            return None
        expired_until = self.expired_until()
        if expired_until != NOTHING_EXPIRED and self.deadline_of(key, kv) <= expired_until:
            return None
        return kv

    def count_expired(self, low: bytes, high: bytes | None) -> int | None:
        """Return how many live keys of [low, high) have expired, or None if that would need a long scan."""
        return 0 if self.expired_until() == NOTHING_EXPIRED else None

    def count_latest(self, low: bytes, high: bytes | None) -> int | None:
        """Return the number of live keys in [low, high), or None if that would need a long scan."""
        return None

    def creation_order(self, bounds: Bounds) -> CreationOrder | None:
        """Return the cached order of these live keys, if there is one. It is valid until the next pause or write."""
        return None

    def keep_creation_order(self, order: CreationOrder) -> None:
        """Offer the order that a scan of this reader has found to the cache."""
        return

    def begin_counts(self, low: bytes, high: bytes | None) -> CountsBuilder | None:
        """Return a builder for the caller to fill by scanning [low, high), or None if counts cannot be cached."""
        return None
