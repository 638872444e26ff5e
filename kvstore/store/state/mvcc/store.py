"""MvccStore: the replicated state in RocksDB, with copies in memory of the small rows that every request needs.

    store = MvccStore.open(path)
    store.get_unexpired(b"key")     short reads use the store itself
    store.view()                    long reads use a view, which later writes do not change
    store.commit(batch, state)      makes the changes of some log entries visible (group/write_group.py)
    store.swap(other)               installs a snapshot

The database may hold rows of revisions above `current_revision`: parts of a big delete that is under way, or what a
crash has left of one. Every reader ignores them, and when the log is replayed they are written again.

*Log time* is the replicated clock: the time in the log's entries, in nanoseconds.

Revoking a lease with many keys leaves *stale* rows, which readers skip until LeaseSweeper has deleted them. `ended`
maps each such lease to the revision of its revoke, and `stale_range` bounds those rows.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from struct import error as StructError
from typing import Final, final

from google.protobuf.message import DecodeError
from rocksdict import WriteBatch

from kvstore.pb.command_pb2 import HistoryState
from kvstore.store.state.mvcc import quotas, schema
from kvstore.store.state.mvcc.engine import Engine, StoreCorrupt, StoreError, StoreInUse
from kvstore.store.state.mvcc.engine_reader import EngineReader
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.kept import KeptPrefixes
from kvstore.store.state.mvcc.latest import ANYWHERE, NOWHERE, load_stale_leases
from kvstore.store.state.mvcc.live import LiveBytes, load_live
from kvstore.store.state.mvcc.meta_rows import (
    Epoch,
    StateRow,
    any_ttl_record_exists,
    history_state,
    load_auth,
    load_epoch,
    load_last_requests,
    load_number,
    load_or_create_format,
    load_state,
)
from kvstore.store.state.mvcc.reader import NOTHING_EXPIRED, Reader
from kvstore.store.state.mvcc.reads.count_cache import CountCache, CountsBuilder
from kvstore.store.state.mvcc.reads.creation_order import CreationOrders
from kvstore.store.state.mvcc.reads.page_counts import PageCounts
from kvstore.store.state.mvcc.store_options import StoreOptions
from kvstore.store.state.mvcc.ttls import Deadlines
from kvstore.store.state.mvcc.view import ReadView, ViewedStore

__all__ = [
    "EngineReader",
    "MvccStore",
    "ReadView",
    "Reader",
    "StoreCorrupt",
    "StoreError",
    "StoreInUse",
    "StoreOptions",
    "history_state",
    "load_auth",
]

READ_AHEAD: Final = 256  # number of keys to prefetch in one batch
PAGE_BYTES: Final = 4096  # the smallest size that a store reports
# Expiry is normally judged by the time of the last log entry, which is the same on all members. If no entry arrives
# within this grace period after a deadline, as in an outage, reads use the member's own estimate of the log time.
EXPIRY_GRACE_NS: Final = 1_000_000_000


@dataclass(slots=True)
class Totals:
    """What this process has applied since it started, for /metrics. Each commit adds to it once."""

    puts: int = 0
    deletes: int = 0  # one per delete operation, plus one per key of a revoked lease
    txns: int = 0
    rows_bytes: int = 0  # the size of the written history


@final
class MvccStore(ViewedStore):
    """The open store. Use it only from the thread of its event loop."""

    # Copies of stored rows, which `_load` reads and their writers keep up to date.
    # The base classes declare the others: the revisions, `ended`, `stale_range`, `auth`, and those of `load_history`.
    format: int
    feature_level: int
    epoch: Epoch
    state: StateRow
    applied_index: int
    applied_term: int
    last_entry_time: int
    seen: dict[int, tuple[int, int]]  # member ID -> (boot, sequence) of that member's last applied request
    live: LiveBytes  # the sizes that the quota counts
    deadlines: Deadlines  # when the next key expires
    uses_ttl_records: bool  # False if the history has no record of a TTL
    history: HistoryState  # the retention policy, and what it has pruned
    erased: int  # how many of the requested erasures of old values have finished
    versions_missing_until: int  # up to this revision, the index of changes by key has yet to be rebuilt

    def __init__(self, engine: Engine, options: StoreOptions) -> None:
        super().__init__(engine, options)
        self.writes = 0  # counts batches, so that a view can tell whether it still shows the current state
        # Called in order after `swap`, so that components reload what they have cached from the store. The callbacks
        # must not raise.
        self.on_swap: list[Callable[[], None]] = []
        self.totals = Totals()
        self.read_queue = asyncio.Lock()  # long reads queue here for their next time slice
        self.quotas = quotas.QuotaTable()
        self.estimate_time: Callable[[], int] = lambda: 0  # estimates the log time; the member sets it
        self.task_bytes = 0  # total size of the client-supplied data in tasks (kvstore/queues/state/tasks/)
        self.receipt_bytes = 0  # total size of the data stored for idempotency keys (receipts.py)
        self.page_counts = PageCounts()
        self.checked_leases = {}
        self.key_counts = CountCache()
        self.creation_orders = CreationOrders()
        self.stale_since_sweep_began: set[int] = set()  # leases that got stale rows since LeaseSweeper began its pass
        self._load()

    @classmethod
    def open(cls, path: Path, options: StoreOptions | None = None) -> MvccStore:
        """Open or create the store. Raises StoreError."""
        options = options or StoreOptions()
        engine = options.engine(path)
        try:
            return cls(engine, options)
        except BaseException:
            engine.close()
            raise

    def close(self) -> None:
        """Close the store. Close all views first, since an open iterator keeps the directory locked."""
        self.engine.close()

    # Loading

    def _load(self) -> None:
        """Read the copies of stored rows. `swap` must take over each attribute that is set here."""
        engine = self.engine
        self.format = load_or_create_format(engine)
        self.feature_level = load_number(engine, schema.FEATURE_LEVEL)
        try:
            self._make_visible(load_state(engine))
            self.epoch = load_epoch(engine)
            self.seen = load_last_requests(engine)
            self.ended = load_stale_leases(engine)
            has_stale_rows = any(stale_until > 0 for stale_until in self.ended.values())
            self.stale_range = ANYWHERE if has_stale_rows else NOWHERE  # the exact range is not stored
            self.live = load_live(engine)
            self.deadlines = Deadlines(engine)
            self.uses_ttl_records = any_ttl_record_exists(engine)
            self.auth = load_auth(engine)
            self.quotas.load(engine.scan(*quotas.ROWS))
            self.load_history()
        except (StructError, DecodeError, UnicodeDecodeError) as error:
            raise engine.unreadable(error) from error

    def load_history(self) -> None:
        """Reload the retention policy, the pruning and erasure state, and the first fully indexed revision."""
        self.history = history_state(self.engine.get(schema.HISTORY))
        self.first_revision = self.history.first_revision
        # A read fails before `horizon`, and skips the events before `pruned` (history/records/bounds.py).
        self.horizon = Horizon.decode(self.history.horizon, min_revision=self.first_revision)
        self.pruned = Horizon.decode(self.history.pruned).raised(self.horizon)
        self.kept = KeptPrefixes(self.history.kept)
        self.first_prunable_revision = self.kept.lowest_of_others(self.horizon)  # where the retention policy begins

        self.erasures = load_number(self.engine, schema.ERASURES)  # how many were requested
        self.erased = load_number(self.engine, schema.META_ERASED)  # how many have finished

        # Old releases deleted the index of the revisions that they compacted. history/reindexing.py rebuilds it.
        compacted = self.engine.get(schema.META_COMPACTED)
        self.versions_missing_until = 0 if compacted is None else schema.unpack_u64(compacted)
        self.indexed_revision = self.first_revision
        if self.versions_missing_until:
            self.indexed_revision = max(self.first_revision, self.versions_missing_until + 1)

    def _make_visible(self, state: StateRow) -> None:
        self.state = state
        self.current_revision = state.revision
        self.compact_revision = state.compact_revision
        self.applied_index = state.applied_index
        self.applied_term = state.applied_term
        self.last_entry_time = state.entry_time

    # Reading

    def view(self) -> ReadView:
        return ReadView(self)

    def cluster_rows(self, low: bytes, high: bytes) -> list[tuple[bytes, bytes]]:
        """Return all rows of [low, high) at once. Use this only for small sets of rows."""
        return self.scan(low, high).rest()

    def read_unexpired(self, keys: list[bytes]) -> dict[bytes, bytes | None]:
        """Like `read_ahead`, for `get_unexpired`."""
        kvs = self.read_ahead(keys)
        expired_until = self.expired_until()
        if expired_until == NOTHING_EXPIRED:
            return kvs
        for key, kv in kvs.items():
            if kv is not None and self.deadline_of(key, kv) <= expired_until:
                kvs[key] = None
        return kvs

    def count_latest(self, low: bytes, high: bytes | None) -> int | None:
        """Return the number of keys in [low, high), or None if the cache cannot tell."""
        return self.key_counts.count(self.engine, *schema.latest_rows(low, high))

    def begin_counts(self, low: bytes, high: bytes | None) -> CountsBuilder | None:
        """Return a builder that caches the counts of [low, high), or None if they cannot be cached."""
        if self.may_have_stale_rows(low, high):
            return None
        low_row, high_row = schema.latest_rows(low, high)
        return self.key_counts.begin(low_row, high_row, keys_min=self.options.count_walked_min)

    def size_bytes(self) -> int:
        """Return the size of what clients can still read, as the quota counts it.

        The size is never 0, because etcdctl would not print a 0, and alert rules divide by the size.
        """
        return max(self.live.total + self.task_bytes, PAGE_BYTES)

    # Expiry

    def log_time(self) -> int:
        return max(self.last_entry_time, self.estimate_time())

    def expired_until(self) -> int:
        """Return the log time up to which deadlines have passed, or NOTHING_EXPIRED if no key is due."""
        if not self.deadlines.is_used:
            return NOTHING_EXPIRED
        now = max(self.last_entry_time, self.estimate_time() - EXPIRY_GRACE_NS)
        next_deadline = self.deadlines.earliest(now)
        return now if next_deadline <= now else NOTHING_EXPIRED

    def deadline_scan_start(self) -> bytes:
        """Return a row key before which no TTL deadline is stored."""
        return self.deadlines.scan_start

    def has_ttl_records(self) -> bool:
        return self.uses_ttl_records

    # Writing

    def write(self, batch: WriteBatch) -> None:
        """Write a batch without changing the state that readers see."""
        self.engine.write(batch)
        self.writes += 1

    def commit(self, batch: WriteBatch, state: StateRow) -> None:
        """Write the batch and make `state` visible, in one step."""
        assert state.applied_index >= self.applied_index, (
            f"applied index went back {self.applied_index} -> {state.applied_index}"
        )
        assert state.revision >= self.current_revision, (
            f"revision went back {self.current_revision} -> {state.revision}"
        )
        batch.put(schema.META_STATE, state.encode())
        self.write(batch)
        if state.compact_revision > self.compact_revision:
            self.engine.note_compaction()
        self._make_visible(state)

    async def flush(self) -> int:
        """Make the state durable. Returns an applied index that is known to be durable."""
        # Read the index first, since the flush may miss entries that are applied while it runs.
        index = self.applied_index
        await self.engine.flush()
        return index

    def swap(self, other: MvccStore) -> Engine:
        """Take over the state of `other`, which must be newer and must not be used again. Returns the old engine.

        All users of this store see the new state from their next call on. Open views and scans continue in the old
        database, which stays open as long as any of them, or its engine, is referenced.
        """
        assert other.applied_index > self.applied_index, f"state {other.applied_index} is not newer"
        assert other.current_revision >= self.current_revision, (
            f"revision went back {self.current_revision} -> {other.current_revision}"
        )

        old = self.engine
        self.engine = other.engine
        self.writes += 1  # earlier views no longer show the current state
        self.key_counts.drop(*schema.latest_rows(b"", None))
        self.creation_orders = CreationOrders()
        self.page_counts = PageCounts()
        self.checked_leases = {}

        self.format = other.format
        self.feature_level = other.feature_level
        self.epoch = other.epoch
        self.seen = other.seen
        self.ended = other.ended
        self.stale_range = other.stale_range
        self.live = other.live
        self.deadlines = other.deadlines
        self.uses_ttl_records = other.uses_ttl_records
        self.auth = other.auth
        self.quotas.replace(other.quotas.prefixes, other.quotas.users)
        self.load_history()
        self._make_visible(other.state)

        for reload in self.on_swap:
            reload()
        return old
