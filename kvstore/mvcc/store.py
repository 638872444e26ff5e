"""MvccStore: the replicated state in RocksDB, and the views that serve reads.

Rows of `latest` serve reads of the newest revision, those of `versions` find older ones, and those of `events` say what
happened (DESIGN.md). This module reads them and keeps the few numbers that say which state is visible. Only
transaction.py writes keys.

The database may hold rows of revisions above `current_revision`: parts of a big delete that is under way, or what a
crash has left of one. Every reader ignores them, and when the log is replayed they are written again.

*Log time* is the replicated clock: the time in the log's entries, in nanoseconds. In a range of keys [low, high), a
`high` of None means that there is no upper bound. A `Budget` is a time slice: once it is spent, the work pauses so that
the event loop can run.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from struct import Struct
from struct import error as StructError
from typing import Final, NamedTuple, final

from google.protobuf.message import DecodeError
from rocksdict import RdictIter, WriteBatch

from kvstore.auth.table import AuthTable
from kvstore.common.key_ranges import contains
from kvstore.common.memory_budget import ResponseBudget
from kvstore.mvcc import quotas, schema
from kvstore.mvcc.encoding import ERASED_TAIL
from kvstore.mvcc.engine import Engine, StoreCorrupt, StoreError, StoreInUse, UnknownStoreFormat, open_read_only
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.latest import ANYWHERE, NOWHERE, LatestScan, StaleLeases, StaleRange, StoredScan, hides, load_ended
from kvstore.mvcc.live import LiveBytes, load_live
from kvstore.mvcc.reads.counts import COUNTS_MAX, WALKED_MIN, KeyCounts
from kvstore.mvcc.reads.page_counts import PageCounts
from kvstore.mvcc.scans import LARGE, Scan, ScanBack, value_in
from kvstore.mvcc.slices import (
    BACKGROUND_REST,
    BACKGROUND_SLICE_NS,
    BACKUP_REST,
    BACKUP_SLICE_NS,
    MONOTONIC,
    READ_SLICE_NS,
    SLICE_NS,
    Budget,
    Clock,
)
from kvstore.mvcc.ttls import Deadlines, deadline_in, deadline_keys, deadline_row, ttl_rows
from kvstore.pb.command_pb2 import HistoryState
from kvstore.pb.history_pb2 import HistoryBudget

__all__ = [
    "EngineReader",
    "MvccStore",
    "ReadView",
    "Reader",
    "StateRow",
    "StoreCorrupt",
    "StoreError",
    "StoreInUse",
    "StoreOptions",
    "UnknownStoreFormat",
]

REVISION_EMPTY: Final = 1  # the revision of an empty store, as in etcd
REVISION_FIRST_CHANGE: Final = 2
READ_AHEAD: Final = 256  # number of keys to prefetch in one batch
PAGE_BYTES: Final = 4096  # the smallest size that a store reports
# Expiry is normally judged by the time of the last log entry, which is the same on all members. If no entry arrives
# within this grace period after a deadline, as in an outage, reads use the member's own estimate of the log time.
EXPIRY_GRACE_NS: Final = 1_000_000_000
EXPIRED_COUNTED_MAX: Final = 256  # `count_expired` gives up after this many deadlines


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreOptions:
    slice_ns: int = SLICE_NS  # how long work may hold the event loop before it pauses
    clock: Clock = MONOTONIC  # only decides when to pause
    engine: Callable[[Path], Engine] = Engine  # opens the database; the simulator uses an in-memory engine
    count_walked_min: int = WALKED_MIN  # counts of fewer keys are not cached
    large_bytes: int = schema.LARGE_BYTES  # tests use a smaller number
    peek: Callable[[Path], Engine] = open_read_only  # opens an engine read-only
    responses: ResponseBudget = field(default_factory=ResponseBudget)  # shared with the RPC server


class StateRow(NamedTuple):
    """The row with the revisions and log position, which every commit rewrites."""

    applied_index: int = 0
    applied_term: int = 0
    revision: int = REVISION_EMPTY
    compact_revision: int = 0  # 0: never compacted
    entry_time: int = 0  # the time of the last entry, in nanoseconds since 1970

    def encode(self) -> bytes:
        return _STATE.pack(*self)


_STATE: Final = Struct(">QQQQq")


@dataclass(slots=True)
class Totals:
    """What this process has applied since it started, for /metrics. Each commit adds to it once."""

    puts: int = 0
    deletes: int = 0  # one per delete operation, plus one per key of a revoked lease
    txns: int = 0
    rows_bytes: int = 0  # the size of the written rows of `versions` and `events`


def history_state(row: bytes | None) -> HistoryState:
    """Parse the history row. A cluster without one predates retention policies, and keeps all history."""
    return HistoryState(budget=HistoryBudget()) if row is None else HistoryState.FromString(row)


def load_auth(engine: Engine) -> AuthTable:
    """Read the users and roles. Raises struct.error or DecodeError if a row is corrupt."""
    rows = engine.scan(schema.AUTH, schema.after(schema.AUTH)).rest()
    return AuthTable.from_rows([(row.removeprefix(schema.AUTH), value) for row, value in rows])


class Reader(ABC):
    """A source of rows for ranges, events and hashes: the store itself, a view of it, or a write group."""

    current_revision: int  # the newest revision that can be read by its number
    compact_revision: int  # the oldest revision that can be read by its number
    ended: StaleLeases  # leases whose stale rows are not removed yet, each with the revision of its revoke or 0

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
    def scan(self, low: bytes, high: bytes) -> Scan:
        """Rows of any kind but `latest`."""

    @abstractmethod
    def budget(self) -> Budget: ...

    @abstractmethod
    def log_time(self) -> int:
        """The log time now. Within a write it is the time of the entry."""

    @abstractmethod
    def expired_until(self) -> int:
        """Return the log time against which to check deadlines, or 0 if no key has expired."""

    @abstractmethod
    def get_ttl(self, key: bytes) -> bytes | None:
        """Return a key's stored TTL (row `x` in ttls.py): its deadline, and the mod revision that it is for."""

    def deadline_of(self, key: bytes, kv: bytes) -> int:
        """Return when a live key expires, or NEVER. `kv` is what get_latest(key) returns."""
        return deadline_in(self.get_ttl(key), kv)

    def get_unexpired(self, key: bytes) -> bytes | None:
        """Like `get_latest`, but returns None for an expired key that has not been deleted yet, as clients expect."""
        kv = self.get_latest(key)
        if kv is None:
            return None
        expired_until = self.expired_until()
        if expired_until and self.deadline_of(key, kv) <= expired_until:
            return None
        return kv

    def count_expired(self, low: bytes, high: bytes | None) -> int | None:
        """Return how many live keys of [low, high) have expired, or None if that would need a long scan."""
        return None if self.expired_until() else 0

    def count_latest(self, low: bytes, high: bytes | None) -> int | None:
        """Return the number of live keys in [low, high), or None if that would need a long scan."""
        return None

    def begin_counts(self, low: bytes, high: bytes | None) -> KeyCounts | None:
        """Return an empty KeyCounts for the caller to fill by scanning [low, high), or None if it cannot be cached."""
        return None


class EngineReader(Reader):
    """A Reader that finds all rows in the engine."""

    first_revision: int  # the oldest revision in the history, or 0 if nothing is pruned
    horizon: Horizon  # like `first_revision`, but by key, since a prefix may have a shorter retention
    # For each key, the revision up to which its rows may be deleted. This equals `horizon`, except that topics with
    # limits may be pruned further.
    pruned: Horizon
    indexed_revision: int  # from this revision on, every change has its row of `versions`
    stale_range: StaleRange  # the range of `latest` in which the keys of revoked leases may still have rows

    def __init__(self, engine: Engine, options: StoreOptions) -> None:
        self.engine = engine
        self.options = options
        self.responses = options.responses

    @property
    def latest_revision(self) -> int:
        return self.current_revision

    def get_latest(self, key: bytes) -> bytes | None:
        kv = self.engine.get_latest(key)
        if kv is None or not self.ended:
            return kv
        return None if hides(self.ended, kv) else kv

    def scan_latest(self, low: bytes, high: bytes | None) -> LatestScan:
        scan = self.scan(*schema.latest_rows(low, high))
        ended = self.ended if self.may_hide(low, high) else {}
        return StoredScan(scan, ended)

    def may_hide(self, low: bytes, high: bytes | None) -> bool:
        """Whether a large revoke may have left stale rows of `latest` in the key range [low, high)."""
        return self.stale_range.overlaps(*schema.latest_rows(low, high))

    def has_lease(self, lease: int) -> bool:
        return self.engine.get(schema.lease_row(lease)) is not None

    def get_ttl(self, key: bytes) -> bytes | None:
        return self.engine.get(schema.TTL + key)

    def has_ttl_records(self) -> bool:
        """Whether there may be TTL records (rows `y`). If not, readers skip the lookup."""
        return True

    @abstractmethod
    def deadlines_from(self) -> bytes:
        """Return the row key at which to start a scan of TTL deadlines. No deadline is stored before it."""

    def count_expired(self, low: bytes, high: bytes | None) -> int | None:
        expired_until = self.expired_until()
        if not expired_until or not self.scan(*ttl_rows(low, high)).keys(1):
            return 0
        scan = self.scan(self.deadlines_from(), deadline_row(expired_until + 1))
        due_keys = deadline_keys(scan.keys(EXPIRED_COUNTED_MAX))
        if not scan.done:
            return None

        count = 0
        for key in due_keys:
            if not contains(low, high, key):
                continue
            kv = self.get_latest(key)
            if kv is not None and self.deadline_of(key, kv) <= expired_until:
                count += 1
        return count

    def get(self, row: bytes) -> bytes | None:
        return self.engine.get(row)

    def scan(self, low: bytes, high: bytes) -> Scan:
        return self.engine.scan(low, high)

    def scan_back(self, low: bytes, high: bytes) -> ScanBack:
        """Scan rows in reverse order."""
        return self.engine.scan_back(low, high)

    def budget(self) -> Budget:
        return Budget(self.options.clock, self.options.slice_ns)

    def background_budget(self) -> Budget:
        """Return a throttled budget, for work that no client waits for."""
        return Budget(self.options.clock, min(self.options.slice_ns, BACKGROUND_SLICE_NS), BACKGROUND_REST)

    def backup_budget(self) -> Budget:
        """Return the budget for writing a snapshot file, which takes seconds and is not urgent."""
        slice_ns = min(self.options.slice_ns, BACKUP_SLICE_NS)
        return Budget(self.options.clock, slice_ns, BACKUP_REST)


@final
class ReadView(EngineReader):
    """The store as it was when the view was made, whatever has been applied or compacted since.

    Close a view after use, because it keeps files and memory in use. Several scans of one view may be interleaved. A
    scan also keeps the files for as long as it exists, so a generator must not hold a scan while it yields.
    """

    def __init__(self, store: "MvccStore") -> None:
        super().__init__(store.engine, store.options)
        self.current_revision = store.current_revision
        self.compact_revision = store.compact_revision
        self.first_revision = store.first_revision
        self.horizon = store.horizon
        self.pruned = store.pruned
        self.indexed_revision = store.indexed_revision
        self.ended = store.ended
        self.stale_range = store.stale_range
        self.auth = store.auth
        self.erasures = store.erasures
        self.cold = store.engine.cold  # prefetches rows from the disk in threads
        self._store = store
        # As long as `store.writes` has this value, the store is unchanged, and the view reads it directly.
        self._writes_at_creation = store.writes
        self._expired_until = store.expired_until()
        self._deadlines_from = store.deadlines_from()
        self.page_counts = store.page_counts
        # Once the store has changed, the view reads through this iterator, which keeps showing the rows as they are
        # now. It is None after `close`.
        self._iterator: RdictIter | None = store.engine.iterator()

    def budget(self) -> Budget:
        return Budget(self.options.clock, min(self.options.slice_ns, READ_SLICE_NS), queue=self._store.read_queue)

    def log_time(self) -> int:
        return self._store.log_time()

    def expired_until(self) -> int:
        return self._expired_until

    def deadlines_from(self) -> bytes:
        return self._deadlines_from

    def get_ttl(self, key: bytes) -> bytes | None:
        if self._store.writes == self._writes_at_creation:
            return super().get_ttl(key)
        assert self._iterator is not None, "a closed view was read"
        return value_in(self._iterator, schema.TTL + key)

    def get_latest(self, key: bytes) -> bytes | None:
        if self._store.writes == self._writes_at_creation:
            return super().get_latest(key)
        rows = self.scan_latest(key, key + b"\0").rows(1)
        if not rows:
            return None
        _, kv = rows[0]
        return kv

    def has_lease(self, lease: int) -> bool:
        row = schema.lease_row(lease)
        return bool(self.scan(row, row + b"\0").keys(1))

    def get(self, row: bytes) -> bytes | None:
        value = super().get(row)
        if self._store.writes == self._writes_at_creation or self._iterator is None:
            return value
        if value is None or value.endswith(ERASED_TAIL):
            return value_in(self._iterator, row)  # the row may have been pruned or erased after the view was made
        return value

    def scan(self, low: bytes, high: bytes) -> Scan:
        if self._store.writes == self._writes_at_creation:
            return super().scan(low, high)  # no writes since the view was made, so use a cheaper bounded iterator
        assert self._iterator is not None, "a closed view was read"
        return Scan(self.engine, self._iterator, low, high)

    def scan_back(self, low: bytes, high: bytes) -> ScanBack:
        if self._store.writes == self._writes_at_creation:
            return super().scan_back(low, high)
        assert self._iterator is not None, "a closed view was read"
        return ScanBack(self.engine, self._iterator, low, high)

    def count_latest(self, low: bytes, high: bytes | None) -> int | None:
        return self._store.count_latest(low, high) if self._store.writes == self._writes_at_creation else None

    def begin_counts(self, low: bytes, high: bytes | None) -> KeyCounts | None:
        return self._store.begin_counts(low, high) if self._store.writes == self._writes_at_creation else None

    def close(self) -> None:
        self._iterator = None

    def __enter__(self) -> "ReadView":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


@final
class MvccStore(EngineReader):
    """The open store. Use it only from the thread of its event loop."""

    # Copies of stored rows, which `_load` reads and their writers keep up to date.
    format: int
    feature_level: int
    state: StateRow
    applied_index: int
    applied_term: int
    last_entry_time: int
    seen: dict[int, tuple[int, int]]  # member ID -> (boot, sequence) of that member's last applied request
    live: LiveBytes  # the sizes that the quota counts
    deadlines: Deadlines  # when the next key expires
    auth: AuthTable
    history: HistoryState  # the retention policy, and what it has pruned
    erasures: int  # how many erasures of old values were requested
    erased: int  # how many of these have finished rewriting their rows
    # The revision up to which an earlier release has deleted the rows of `versions`, or 0. Until history/reindexing.py
    # has rebuilt them, nothing before the compact revision can be read.
    versions_missing_until: int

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
        self.task_bytes = 0  # total size of the client-supplied data in tasks (kvstore/state/tasks/)
        self.receipt_bytes = 0  # total size of the data stored for idempotency keys (receipts.py)
        self.page_counts = PageCounts()
        self._cached_counts: list[KeyCounts] = []  # the cached key counts, newest first
        self._counts_in_progress: KeyCounts | None = None  # the key counts that a running scan is filling
        self.stale_since_sweep_began: set[int] = set()  # leases that got stale rows since LeaseSweeper began its pass
        self._load()

    @classmethod
    def open(cls, path: Path, options: StoreOptions | None = None) -> "MvccStore":
        """Open or create the store. Raises StoreError."""
        options = options or StoreOptions()
        engine = options.engine(path)
        try:
            return cls(engine, options)
        except BaseException:
            engine.close()
            raise

    def _load_format(self) -> int:
        """Return the store's format. An empty database gets the initial one. Raises UnknownStoreFormat."""
        engine = self.engine
        row = engine.get(schema.META_FORMAT)
        if row is None:
            if engine.scan(b"\0", b"\xff").keys(1):
                raise UnknownStoreFormat(f"{engine.path} holds a database that is not a store of kvstore")
            batch = engine.batch()
            batch.put(schema.META_FORMAT, schema.pack_u64(schema.FORMAT_INITIAL))
            self.write(batch)
            return schema.FORMAT_INITIAL

        number = int.from_bytes(row, "big")
        if number not in schema.FORMATS:
            raise UnknownStoreFormat(
                f"the store in {engine.path} has format {number}, this version knows "
                f"{schema.FORMATS[-1]}: start it with the version that wrote it, or a newer one"
            )
        return number

    def _load(self) -> None:
        engine = self.engine
        self.format = self._load_format()
        self.feature_level = int.from_bytes(engine.get(schema.FEATURE_LEVEL) or b"", "big")
        row = engine.get(schema.META_STATE)
        try:
            self._make_visible(StateRow() if row is None else StateRow(*_STATE.unpack(row)))
            self.seen = self._load_seen()
            self.ended = load_ended(engine)
            self.stale_range = ANYWHERE if any(self.ended.values()) else NOWHERE
            self.live = load_live(engine)
            self.deadlines = Deadlines(engine)
            self.auth = load_auth(engine)
            self.quotas.load(engine.scan(*quotas.ROWS))
            self.load_history()
        except (StructError, DecodeError, UnicodeDecodeError) as error:
            raise engine.unreadable(error) from error

    def load_history(self) -> None:
        """Reload the retention policy, the pruning and erasure state, and the first fully indexed revision."""
        compacted = self.engine.get(schema.META_COMPACTED)
        self.history = history_state(self.engine.get(schema.HISTORY))
        self.first_revision = self.history.first_revision

        self.erasures = int.from_bytes(self.engine.get(schema.ERASURES) or b"", "big")
        erasure_progress = self.engine.get(schema.META_ERASED) or b""
        self.erased = int.from_bytes(erasure_progress[:8], "big")  # the row begins with this number

        self.horizon = Horizon.decode(self.history.horizon, min_revision=self.first_revision)
        self.pruned = Horizon.decode(self.history.pruned).raised(self.horizon)

        self.versions_missing_until = 0 if compacted is None else schema.unpack_u64(compacted)
        self.indexed_revision = self.first_revision
        if self.versions_missing_until:
            self.indexed_revision = max(self.first_revision, self.versions_missing_until + 1)

    def _load_seen(self) -> dict[int, tuple[int, int]]:
        rows = self.engine.scan(schema.META_SEEN, schema.after(schema.META_SEEN)).rest()
        # A row's key ends in the member ID.
        return {schema.unpack_u64(key[-8:]): schema.unpack_pair(value) for key, value in rows}

    def _make_visible(self, state: StateRow) -> None:
        self.state = state
        self.current_revision = state.revision
        self.compact_revision = state.compact_revision
        self.applied_index = state.applied_index
        self.applied_term = state.applied_term
        self.last_entry_time = state.entry_time

    def cluster_rows(self, low: bytes, high: bytes) -> list[tuple[bytes, bytes]]:
        """Return all rows of [low, high) at once. Use this only for small sets of rows."""
        return self.scan(low, high).rest()

    def read_ahead(self, keys: list[bytes]) -> dict[bytes, bytes | None]:
        """Like `get_latest` for a batch of keys. The result omits keys for which batching would not be faster."""
        kvs: dict[bytes, bytes | None] = {}
        keys = list(dict.fromkeys(keys))  # the messages of a topic often share one key
        if len(keys) > 1 and not self.ended:
            for position, row in enumerate(self.engine.latest_rows(keys)):
                if row is None or row[0] != LARGE:  # a large value needs a second read, so it is left out
                    kvs[keys[position]] = row
        return kvs

    def read_unexpired(self, keys: list[bytes]) -> dict[bytes, bytes | None]:
        """Like `read_ahead`, for `get_unexpired`."""
        kvs = self.read_ahead(keys)
        expired_until = self.expired_until()
        if not expired_until:
            return kvs
        for key, kv in kvs.items():
            if kv is not None and self.deadline_of(key, kv) <= expired_until:
                kvs[key] = None
        return kvs

    def log_time(self) -> int:
        return max(self.last_entry_time, self.estimate_time())

    def expired_until(self) -> int:
        if not self.deadlines.is_used:
            return 0
        expired_until = max(self.last_entry_time, self.estimate_time() - EXPIRY_GRACE_NS)
        return expired_until if self.deadlines.earliest(expired_until) <= expired_until else 0

    def deadlines_from(self) -> bytes:
        return self.deadlines.scan_start

    def has_ttl_records(self) -> bool:
        return self.deadlines.has_records

    def view(self) -> ReadView:
        return ReadView(self)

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

    def count_latest(self, low: bytes, high: bytes | None) -> int | None:
        rows = schema.latest_rows(low, high)
        for counts in self._cached_counts:
            if counts.covers(*rows):
                return counts.count(self.engine, *rows)
        return None

    def begin_counts(self, low: bytes, high: bytes | None) -> KeyCounts | None:
        if self._counts_in_progress is not None or self.may_hide(low, high):
            return None
        self._counts_in_progress = KeyCounts(*schema.latest_rows(low, high), self._finish_counting)
        return self._counts_in_progress

    def _finish_counting(self, counts: KeyCounts, rows_scanned: int) -> None:
        """Cache the result of a counting scan, if it is still valid and the scan was long."""
        if counts is not self._counts_in_progress:
            return
        self._counts_in_progress = None
        if counts.is_outdated or rows_scanned < self.options.count_walked_min:
            return

        counts.apply_pending_changes()
        others = [cached for cached in self._cached_counts if not counts.covers(cached.low, cached.high)]
        self._cached_counts = [counts, *others[: COUNTS_MAX - 1]]

    def update_counts(self, created_keys: list[bytes], deleted_keys: list[bytes]) -> None:
        """Update the cached counts after a commit that has created and deleted these keys."""
        in_progress = [] if self._counts_in_progress is None else [self._counts_in_progress]
        if not self._cached_counts and not in_progress:
            return
        changes = [(schema.LATEST + key, 1) for key in created_keys]
        changes += [(schema.LATEST + key, -1) for key in deleted_keys]
        for counts in self._cached_counts + in_progress:
            counts.commit(self.engine, changes)

    def drop_counts(self, low: bytes, high: bytes) -> None:
        """Discard the counts of the rows [low, high). Call this for changes of `latest` that bypass `update_counts`."""
        remaining: list[KeyCounts] = []
        for counts in self._cached_counts:
            remaining += counts.outside(low, high)
        self._cached_counts = remaining[:COUNTS_MAX]
        if self._counts_in_progress is not None and self._counts_in_progress.overlaps(low, high):
            self._counts_in_progress = None

    async def flush(self) -> int:
        """Make the state durable. Returns an applied index that is known to be durable."""
        # Read the index first, since the flush may miss entries that are applied while it runs.
        index = self.applied_index
        await self.engine.flush()
        return index

    def swap(self, other: "MvccStore") -> Engine:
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
        self.drop_counts(*schema.latest_rows(b"", None))
        self.page_counts = PageCounts()

        self.format = other.format
        self.feature_level = other.feature_level
        self.seen = other.seen
        self.ended = other.ended
        self.stale_range = other.stale_range
        self.live = other.live
        self.deadlines = other.deadlines
        self.auth = other.auth
        self.quotas.replace(other.quotas.prefixes, other.quotas.users)
        self.load_history()
        self._make_visible(other.state)

        for reload in self.on_swap:
            reload()
        return old

    def size_bytes(self) -> int:
        """Return the size of what clients can still read, as the quota counts it.

        The size is never 0, because etcdctl would not print a 0, and alert rules divide by the size.
        """
        return max(self.live.total + self.task_bytes, PAGE_BYTES)

    def close(self) -> None:
        """Close the store. Close all views first, since an open iterator keeps the directory locked."""
        self.engine.close()
