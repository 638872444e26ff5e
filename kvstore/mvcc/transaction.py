"""WriteGroup: collects the changes of some log entries until one WriteBatch makes all of them visible.

New rows of `versions` and `events` go to a RocksDB batch at once. Changes of `latest` are kept in an overlay until the
commit, so that later requests of the group see them, and a key that changes often is written once:

    get_latest(key)  =  overlay[key]            if the key was put or deleted by itself
                   else None                    if it is in an interval that a big delete has cleared
                   else the row in the database

Rows of `versions` and `events` do no harm before their revision is visible (store.py). So a group that grows too large
writes them early, in slices (`spill`). `latest` and the visible numbers change only with the commit: readers see all of
a group or nothing, and a crash leaves the state from before it or after it.

The rows of `latest` hold the current KeyValue of each key. Each change has a row of `events`, and a row of `versions`
that indexes it by key. A change is identified by its revision and its `sub`, its position within that revision.
"""

from bisect import bisect_left, insort
from collections.abc import Callable
from typing import Final, final

from rocksdict import WriteBatch

from kvstore.auth.changes import AuthChanges
from kvstore.common.failpoints import fail_async
from kvstore.common.key_ranges import contains
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import delete_event, delete_events, key_value, leases_of, put_event
from kvstore.mvcc.entry_cost import EntryCost
from kvstore.mvcc.events import AppliedEvent, RevisionEvents
from kvstore.mvcc.latest import NOWHERE, LatestScan, StaleRange, StoredScan, hides
from kvstore.mvcc.leases import LeaseOverlay, lease_of
from kvstore.mvcc.live import KEY_BYTES, LEASE_BYTES, mark_at, rows_bytes
from kvstore.mvcc.overlay import OverlayScan, add_interval, covers
from kvstore.mvcc.quotas import QuotaChanges
from kvstore.mvcc.reads.meter import Allowance, Meter, unmetered
from kvstore.mvcc.scans import LARGE, Scan, large_kv
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import MvccStore, Reader, StateRow, Totals, history_state
from kvstore.mvcc.ttls import MILLISECOND, TtlChanges, TtlRecords, deadline_in
from kvstore.pb.kv_pb2 import KeyValue
from raft.varint import varint

SPILL_BYTES: Final = 64 << 10  # about 700 deletions; writing that many holds the GIL for 1 ms
EVENTS_BYTES_MAX: Final = 32 << 20  # if a group's events are larger, watchers read them from the store instead
_NEVER_SEEN: Final = (-1, -1)  # a (boot, sequence) before that of every request
_FIRST_VERSION: Final = 1
_NO_LEASE: Final = 0


@final
class WriteGroup(Reader):
    """The uncommitted changes of some log entries. Only one group may be in use at a time."""

    def __init__(self, store: MvccStore, *, emit_events: bool = True) -> None:  # noqa: PLR0915
        """`emit_events` says whether to collect `events` for watchers."""
        self.store = store
        self.current_revision = store.current_revision
        self.compact_revision = store.compact_revision
        self.entry_time = store.last_entry_time
        self.feature_level = store.feature_level
        self.revision_varint = b""  # the encoded revision of the last request that changed something
        self._next_revision_varint = varint(self.current_revision + 1)  # the revision that the next change gets
        self._expired_until = 0  # the entry's time if a key may have expired by then, or else 0

        # Caches of reads. A txn usually compares a key and then reads or writes it, so `_read_cached` keeps its result.
        self._prefetched: dict[bytes, bytes | None] = {}  # rows of `latest` that `read_ahead` has prefetched
        self._cached_key = b""
        self._cached_kv: bytes | None = None
        self._empty_intervals: list[bytes] = []  # key intervals that scans skip, since they have no live stored rows
        self._has_scanned = False

        # Changes of keys.
        self._history_batch = store.engine.batch()
        # The rows of `versions` for puts. They are buffered because RocksDB inserts them faster if they are adjacent in
        # the batch.
        self._buffered_versions: list[bytes] = []
        self._overlay: dict[bytes, bytes | None] = {}  # key -> its new KeyValue, or None if it was deleted
        self._large_bytes = store.options.large_bytes
        self._large_event_rows: dict[bytes, bytes] = {}  # keys whose newest KeyValue is large -> the row of its event
        self._sorted_keys: list[bytes] | None = None  # the overlay's live keys in order; built by the first scan
        self._cleared_intervals: list[bytes] = []  # the key intervals that big deletes have removed (overlay.py)
        self._created_keys: list[bytes] = []
        self.deleted_keys: list[bytes] = []  # keys that were deleted one by one
        self.ended = store.ended  # revoked leases whose keys may still have rows in `latest`
        self._stale_range = NOWHERE  # the range of stale rows from this group's revokes

        # Changes of other rows.
        self.leases = LeaseOverlay(store)
        self.ttls = TtlChanges(store.engine, store.deadlines)
        self.ttl_records = TtlRecords(store.engine, store.deadlines)
        self.auth = AuthChanges(store.auth)
        self.quotas = QuotaChanges(store.quotas) if store.quotas.prefixes else None  # None if no prefix has a quota
        # The changed task rows, by their row keys without the prefix `schema.TASK`. A value of None deletes the row.
        self.tasks: dict[bytes, bytes | None] = {}
        self.has_subscriptions = False  # whether the tasks include a subscription
        self.write_receipts: Callable[[WriteBatch], None] | None = None
        self._cluster_changes: dict[bytes, bytes | None] = {}  # changed rows of the member table; None: deleted
        self._last_requests: dict[int, tuple[int, int]] = {}  # member ID -> (boot, sequence) of its last request

        # Events for watchers.
        self._emit_events = emit_events
        self.events: list[RevisionEvents] = []
        self._events_bytes = 0

        # The current request.
        self.user = ""
        self.is_metered = True  # False disables the memory limit for a response that every member must build
        self.txn_succeeded: bool | None = None  # whether the compares of the last txn held
        self._request_events: list[AppliedEvent] = []
        # For each key that the request has changed, the KeyValue that the key had before the request.
        self._kvs_before_request: dict[bytes, bytes | None] = {}
        # The sub-revision of the request's next change, which equals the number of changes that it has made.
        self._next_sub = 0
        self._has_big_delete = False

        # Costs and sizes.
        self._cost: EntryCost | None = None
        self._meters: list[Meter] = []
        # The sizes that the quota counted when the group began. `_live_bytes` and `_written_bytes` start from these
        # sizes, and are updated as the group changes.
        self._base_sizes = store.live
        self._live_bytes = store.live.keys
        self._written_bytes = store.live.written
        self._permanent_bytes = 0  # see `count_for_quota`
        self.deleted_bytes = 0  # the total size of the KeyValues that were deleted one by one
        self.spills = 0

        # Counters for Totals.
        self._puts = 0
        self.deletes = 0
        self.txns = 0

    # -- reading -------------------------------------------------------------------------------------

    @property
    def latest_revision(self) -> int:
        return self.current_revision + 1 if self._next_sub else self.current_revision

    def get_latest(self, key: bytes) -> bytes | None:
        if key in self._overlay:
            return self._overlay[key]
        return self._get_stored(key)

    def read_ahead(self, keys: list[bytes]) -> None:
        """Prefetch keys that will be needed next. This only saves time.

        Large values are left until they are needed, because together they could take hundreds of megabytes.
        """
        if len(keys) > 1 and not self.store.ended:
            self._prefetched = dict(zip(keys, self.store.engine.latest_rows(keys), strict=True))
        else:
            self._prefetched = {}

    def _get_stored(self, key: bytes) -> bytes | None:
        if self._cleared_intervals and covers(self._cleared_intervals, schema.LATEST + key):
            return None

        if key in self._prefetched:
            kv = self._prefetched[key]
            if kv is not None and kv[0] == LARGE:
                kv = self._read_cached(key, event_row=kv)  # the row only points to the event with the value
        else:
            kv = self._read_cached(key, event_row=None)

        if kv is None or not self.ended:
            return kv
        return None if hides(self.ended, kv) else kv

    def _read_cached(self, key: bytes, event_row: bytes | None) -> bytes | None:
        """Read a KeyValue from the database. Pass `event_row` if the row that holds it is already known."""
        if key != self._cached_key:
            engine = self.store.engine
            self._cached_kv = engine.get_latest(key) if event_row is None else large_kv(engine, event_row)
            self._cached_key = key
        return self._cached_kv

    def _scan_stored(self, low_row: bytes, high_row: bytes) -> LatestScan:
        """Scan the live keys in the database, ignoring this group's uncommitted changes."""
        return StoredScan(self.store.scan(low_row, high_row), self.ended)

    def scan_latest(self, low: bytes, high: bytes | None) -> LatestScan:
        # An OverlayScan remembers which intervals have no live rows. That pays off only from the second scan on.
        is_first = not self._has_scanned
        self._has_scanned = True
        has_stale_rows = bool(self._empty_intervals or self.ended)
        may_scan_directly = is_first and not has_stale_rows
        if may_scan_directly and not any(contains(low, high, key) for key in self._overlay):
            return self._scan_stored(*schema.latest_rows(low, high))
        clock = self.store.options.clock
        return OverlayScan(
            self._scan_stored, self._overlay, self._written_keys(), self._empty_intervals, low, high, clock
        )

    def has_lease(self, lease: int) -> bool:
        return self.leases.get(lease) is not None

    def log_time(self) -> int:
        return self.entry_time

    def expired_until(self) -> int:
        return self._expired_until

    def get_ttl(self, key: bytes) -> bytes | None:
        return self.ttls.get(key)

    def _written_keys(self) -> list[bytes]:
        if self._sorted_keys is None:
            self._sorted_keys = sorted([key for key, kv in self._overlay.items() if kv is not None])
        return self._sorted_keys

    def get(self, row: bytes) -> bytes | None:
        return self.store.get(row)

    def scan(self, low: bytes, high: bytes) -> Scan:
        return self.store.scan(low, high)

    def budget(self) -> Budget:
        return self.store.budget()

    def seen(self, member: int) -> tuple[int, int]:
        """Return (boot, sequence) of the last applied request from this member."""
        return self._last_requests.get(member) or self.store.seen.get(member) or _NEVER_SEEN

    # -- writing -------------------------------------------------------------------------------------

    def begin_entry(self, time: int) -> None:
        """Start the requests of another entry. `time` is that entry's time, in nanoseconds since 1970."""
        self.entry_time = max(self.entry_time, time)
        self._expired_until = self.entry_time if self.ttls.may_be_due(self.entry_time) else 0
        self._cost = None

    def begin_keyed_request(self, is_metered: bool) -> None:
        """Start a request that has an idempotency key."""
        # Keep this reset in its own method. If inlined, mypyc infers that the field stays None and rejects a bool.
        self.txn_succeeded = None
        self.is_metered = is_metered

    def begin_metered_request(self) -> EntryCost:
        """Return the entry's cost budget, with a fresh share for the next request."""
        if self._cost is None:
            self._cost = EntryCost()
        self._cost.begin_request()
        return self._cost

    def meter(self, allowance: Allowance | None) -> Meter:
        """Return a meter for a response. The response's memory stays reserved until `settle` is called."""
        if not self.is_metered:
            return unmetered()
        self._meters.append(Meter(self.store.responses, allowance))
        return self._meters[-1]

    def see(self, member: int, identity: tuple[int, int]) -> None:
        """Record the (boot, sequence) of a request from this member as applied."""
        self._last_requests[member] = identity

    def _set_in_overlay(self, key: bytes, kv: bytes | None) -> None:
        """Change a key in the overlay, and keep the sorted list of its live keys up to date."""
        if self._sorted_keys is not None:
            was_live = self._overlay.get(key) is not None
            if kv is None and was_live:
                del self._sorted_keys[bisect_left(self._sorted_keys, key)]
            elif kv is not None and not was_live:
                insort(self._sorted_keys, key)
        self._overlay[key] = kv

    def _add_event(self, key: bytes, event: bytes, is_delete: bool, prev: bytes | None) -> None:
        # A delete event's prev_kv comes from the previous revision, even if this request has already put the key.
        before = self._kvs_before_request.setdefault(key, prev)
        self._request_events.append(AppliedEvent(key, event, is_delete, before if is_delete else prev))
        self._count_event_bytes(len(event) + len(prev or b""))

    def _count_event_bytes(self, size: int) -> None:
        """Add to the size of the collected events. Beyond the limit, drop them all and collect no more."""
        self._events_bytes += size
        if self._events_bytes > EVENTS_BYTES_MAX:
            self._emit_events = False
            self.events = []
            self._request_events = []
            self._kvs_before_request = {}

    def put(self, key: bytes, value: bytes, lease: int, prev: bytes | None) -> None:
        """Put a key. `prev` is what get_latest(key) returns now."""
        revision_varint = self._next_revision_varint
        if prev is None:
            kv = key_value(key, revision_varint, revision_varint, _FIRST_VERSION, value, lease)
            self._created_keys.append(key)
            self._live_bytes += len(kv) + KEY_BYTES
        else:
            before = KeyValue.FromString(prev)
            kv = key_value(key, varint(before.create_revision), revision_varint, before.version + 1, value, lease)
            self._live_bytes += len(kv) - len(prev)
            if before.lease and before.lease != lease:
                self.leases.bind(before.lease, key, bound=False)
        if lease:
            self.leases.bind(lease, key, bound=True)
        if self.quotas is not None:
            self.quotas.put(key, value, prev)

        event = put_event(kv)
        revision = self.current_revision + 1
        sub = self._next_sub
        self._buffered_versions.append(schema.version_key(key, revision, sub))
        row = schema.event_row(revision, sub)
        self._history_batch.put(row, event)
        if len(kv) >= self._large_bytes:
            self._large_event_rows[key] = row
        self._set_in_overlay(key, kv)

        if self._emit_events:
            self._add_event(key, event, is_delete=False, prev=prev)
        self._next_sub = sub + 1

    def put_plain(self, key: bytes, value: bytes, parsed: KeyValue | None = None) -> int:
        """The fast path for a plain put: get_latest, put and end_request in one step. Returns the revision.

        parsed: the key's current KeyValue, if the caller has it. Parsing it again would copy the value.
        """
        overlay = self._overlay
        prev = overlay[key] if key in overlay else self._get_stored(key)
        if self._expired_until and prev is not None and self.delete_expired([key]):
            prev = None

        revision_varint = self._next_revision_varint
        revision = self.current_revision + 1
        if prev is None:
            kv = key_value(key, revision_varint, revision_varint, _FIRST_VERSION, value, _NO_LEASE)
            self._created_keys.append(key)
            self._live_bytes += len(kv) + KEY_BYTES
        else:
            before = KeyValue.FromString(prev) if parsed is None else parsed
            kv = key_value(key, varint(before.create_revision), revision_varint, before.version + 1, value, _NO_LEASE)
            self._live_bytes += len(kv) - len(prev)
            if before.lease:
                self.leases.bind(before.lease, key, bound=False)
        if self.quotas is not None:
            self.quotas.put(key, value, prev)

        event = put_event(kv)
        self._buffered_versions.append(schema.version_key(key, revision, sub=0))
        row = schema.event_row(revision, sub=0)
        self._history_batch.put(row, event)
        if len(kv) >= self._large_bytes:
            self._large_event_rows[key] = row
        if self._sorted_keys is None:
            overlay[key] = kv
        else:
            self._set_in_overlay(key, kv)

        if self._emit_events:
            self.events.append(RevisionEvents(revision, [AppliedEvent(key, event, False, prev)]))
            if prev is not None and len(prev) >= self._large_bytes:
                self._count_event_bytes(len(prev))

        self.current_revision = revision
        self.revision_varint = revision_varint
        self._next_revision_varint = varint(revision + 1)
        return revision

    def set_ttl(self, key: bytes, deadline: int, kept: bool) -> None:
        """Set the deadline of a key that was just put. `kept` is True if the put preserved an existing deadline."""
        if self.feature_level >= schema.LEVEL_TRANSACTIONS:
            kept_ttl = self.ttls.get(key) if kept else None
            user = self.user
            if kept_ttl is not None:
                # A preserved TTL still belongs to the user who set it.
                _, user = self.ttl_records.current(key, kept_ttl)
            ttl_ms = max((deadline - self.entry_time) // MILLISECOND, 1)
            self.ttl_records.add_put(key, self.latest_revision, ttl_ms, user)
        self.ttls.set(key, deadline, self.latest_revision)

    def _record_expiries(self, keys: list[bytes], kvs: list[bytes]) -> None:
        """Write an expiry record for each deleted key whose TTL had expired, regardless of which request deleted it."""
        if not keys or self.feature_level < schema.LEVEL_TRANSACTIONS:
            return
        for key, kv, stored_ttl in zip(keys, kvs, self.ttls.get_many(keys), strict=True):
            if stored_ttl is not None and deadline_in(stored_ttl, kv) <= self._expired_until:
                row = schema.ttl_record_row(self.current_revision + 1, key)
                self._history_batch.put(row, self.ttl_records.expiry(key, stored_ttl))

    def delete(self, key: bytes, prev: bytes) -> None:
        """Delete one live key, whose encoded KeyValue is `prev`."""
        if self._expired_until:
            self._record_expiries([key], [prev])
        event = delete_event(key, self._next_revision_varint)
        revision = self.current_revision + 1
        sub = self._next_sub
        self._history_batch.put(schema.version_key(key, revision, sub), schema.TOMBSTONE)
        self._history_batch.put(schema.event_row(revision, sub), event)
        self._next_sub = sub + 1

        self._live_bytes -= len(prev) + KEY_BYTES
        if self.quotas is not None:
            self.quotas.delete(key, prev)
        self._set_in_overlay(key, None)
        self.deleted_keys.append(key)
        self.deleted_bytes += len(prev)

        lease = lease_of(prev)
        if lease:
            self.leases.bind(lease, key, bound=False)
        if self._emit_events:
            self._add_event(key, event, is_delete=True, prev=prev)

    def delete_many(self, keys: list[bytes], kvs: list[bytes]) -> None:
        """Like `delete` for each key, but faster."""
        events = self.put_deletions(keys, self.account_for_deletions(keys, kvs))
        for key in keys:
            self._set_in_overlay(key, None)
        self.deleted_keys += keys
        self.deleted_bytes += sum(map(len, kvs))
        if leases_of(kvs):  # a fast test that avoids parsing each KeyValue
            for key, kv in zip(keys, kvs, strict=True):
                if lease := lease_of(kv):
                    self.leases.bind(lease, key, bound=False)
        if self._emit_events:
            for position, key in enumerate(keys):
                self._add_event(key, events[position], is_delete=True, prev=kvs[position])

    def account_for_deletions(self, keys: list[bytes], kvs: list[bytes]) -> int:
        """Update the sub-revision, sizes and quotas for these deletions. Returns the first deletion's sub-revision.

        This writes no events.
        """
        if self._expired_until:
            self._record_expiries(keys, kvs)
        self._live_bytes -= sum(map(len, kvs)) + KEY_BYTES * len(kvs)
        if self.quotas is not None:
            for key, kv in zip(keys, kvs, strict=True):
                self.quotas.delete(key, kv)
        self._next_sub += len(keys)
        return self._next_sub - len(keys)

    def put_deletions(self, keys: list[bytes], first_sub: int) -> list[bytes]:
        """Write the rows of `versions` and `events` after `account_for_deletions`. Returns the events."""
        revision = self.current_revision + 1
        batch = self._history_batch
        events = delete_events(keys, self._next_revision_varint)
        # RocksDB inserts rows faster if those of one kind follow each other.
        for row in schema.version_keys(keys, revision, first_sub):
            batch[row] = schema.TOMBSTONE
        for row, event in zip(schema.event_rows(revision, first_sub, len(keys)), events, strict=True):
            batch[row] = event
        return events

    def delete_expired(self, keys: list[bytes]) -> bool:
        """Delete those of the keys that have expired, before a request puts them. Returns whether there were any.

        The deletions get their own revision, because a mirror replays each revision as a txn, and a txn cannot change a
        key twice.
        """
        if not self._expired_until:
            return self.end_request()

        for key in keys:
            stored_ttl = self.ttls.get(key)
            kv = None if stored_ttl is None else self.get_latest(key)
            if kv is not None and deadline_in(stored_ttl, kv) <= self._expired_until:
                self.delete(key, kv)
                self.ttls.remove(key, stored_ttl)
        return self.end_request()

    def clear(self, low: bytes, high: bytes | None) -> None:
        """Remove all keys of [low, high) from `latest`. The commit does it by one range tombstone."""
        self._has_big_delete = True
        add_interval(self._cleared_intervals, *schema.latest_rows(low, high))
        written = self._written_keys()
        first = bisect_left(written, low)
        end = len(written) if high is None else bisect_left(written, high)
        for key in written[first:end]:
            del self._overlay[key]
        del written[first:end]

    def mark_range_empty(self, low: bytes, high: bytes | None) -> None:
        """Note that all stored keys of [low, high) are deleted, so that later scans need not read them."""
        add_interval(self._empty_intervals, *schema.latest_rows(low, high))

    def mark_keys_stale(self, keys: list[bytes]) -> None:
        """Prepare sorted keys for `hide_lease`: record their range, and mark any that are in the overlay as deleted."""
        if keys:
            self._stale_range = self._stale_range.union(StaleRange(*schema.latest_rows(keys[0], keys[-1] + b"\0")))
        for key in keys:
            if key in self._overlay:
                self._set_in_overlay(key, None)

    def hide_lease(self, lease: int) -> None:
        """Hide the stored keys of a lease. Their rows of `latest` stay until they are swept (leases.py)."""
        self._has_big_delete = self._next_sub > 0
        # A revoke without keys creates no revision, so use `latest_revision` and not the next one. The next revision
        # could attach keys to a new lease with the same ID, and those keys must stay visible.
        self.ended = self.ended | {lease: self.latest_revision}

    @property
    def request_changes(self) -> int:
        """How many changes the current request has made."""
        return self._next_sub

    @property
    def changed_keys(self) -> int:
        """How many rows of `latest` the commit will write one by one."""
        return len(self._overlay)

    def compact(self, revision: int) -> None:
        """Set the compact revision, so that the quota stops counting the changes before it."""
        assert self.compact_revision < revision <= self.current_revision
        self.compact_revision = revision
        if revision == self.current_revision:
            sizes_at_revision = self._live_bytes, self._written_bytes + rows_bytes(self._complete_batch())
        else:
            sizes_at_revision = mark_at(self.store.scan(schema.live_mark_row(revision), schema.LIVE_MARKS_END))
        self._base_sizes = self._base_sizes.compacted(sizes_at_revision)

    @property
    def has_cluster_rows(self) -> bool:
        """Whether this group changes the member table."""
        return bool(self._cluster_changes)

    @property
    def has_data_only(self) -> bool:
        """Whether this group changes only keys and tasks, and no leases, permissions or members."""
        auth = self.auth
        return not (self.leases.changes or self._cluster_changes or auth.rows or auth.tokens)

    def get_cluster_row(self, row: bytes) -> bytes | None:
        return self._cluster_changes[row] if row in self._cluster_changes else self.store.get(row)

    def cluster_rows(self, low: bytes, high: bytes) -> list[tuple[bytes, bytes]]:
        """The rows of [low, high), in order."""
        rows: dict[bytes, bytes | None] = dict(self.store.cluster_rows(low, high))
        rows.update({row: value for row, value in self._cluster_changes.items() if low <= row < high})
        return [(row, value) for row, value in sorted(rows.items()) if value is not None]

    def put_cluster_row(self, row: bytes, value: bytes) -> None:
        self._cluster_changes[row] = value

    def count_for_quota(self, size: int) -> None:
        """Add the size of a permanent row to the size that the quota counts."""
        self._live_bytes += size
        self._permanent_bytes += size

    def open_quotas(self) -> QuotaChanges:
        """Return the quotas, to set or remove one."""
        if self.quotas is None:
            self.quotas = QuotaChanges(self.store.quotas)
        return self.quotas

    def delete_cluster_row(self, row: bytes) -> None:
        self._cluster_changes[row] = None

    def end_request(self) -> bool:
        """Group all changes since the last call into one revision. Return whether there were any."""
        if not self._next_sub:
            return False
        self.current_revision += 1
        if self._emit_events:
            changes = [] if self._has_big_delete else self._request_events
            self.events.append(RevisionEvents(self.current_revision, changes, self._has_big_delete))
            self._request_events = []
            self._kvs_before_request = {}
        self._next_sub = 0
        self._has_big_delete = False
        self.revision_varint = self._next_revision_varint
        self._next_revision_varint = varint(self.current_revision + 1)
        return True

    def put_record(self, record: bytes) -> None:
        """Store the EntryRecord of the log entry that ended at the current revision. It may span several revisions."""
        self._history_batch.put(schema.record_row(self.current_revision), record)

    # -- committing ----------------------------------------------------------------------------------

    @property
    def size_bytes(self) -> int:
        """The size of the group's rows, including the spilled ones, without the overlay."""
        size: int = self._history_batch.size_in_bytes()
        if self.spills:
            size += self._written_bytes - self.store.live.written
        return size

    async def spill(self, budget: Budget) -> None:
        """Write the rows collected so far. They stay invisible until the commit."""
        if self._history_batch.is_empty():
            return
        await self.store.engine.wait_for_memtable(budget)
        await fail_async("applyBeforeSpill")
        rows = self._complete_batch()
        self._written_bytes += rows_bytes(rows)
        self.store.write(rows)
        self._history_batch = self.store.engine.batch()
        self.spills += 1

    def count_spilled(self, size: int) -> None:
        """Count the size of rows that were written to the engine directly, not through this group's batch."""
        self.store.writes += 1
        self._written_bytes += size
        self.spills += 1

    def _complete_batch(self) -> WriteBatch:
        """Move the buffered rows of `versions` into the batch, count their puts, and return the batch."""
        put = self._history_batch.put
        self._puts += len(self._buffered_versions)
        for row in self._buffered_versions:
            put(row, schema.PUT)
        self._buffered_versions = []
        return self._history_batch

    async def spill_if_large(self, budget: Budget) -> None:
        if self._history_batch.size_in_bytes() >= SPILL_BYTES:
            await self.spill(budget)

    def _add_to_totals(self, totals: Totals) -> None:
        totals.puts += self._puts
        totals.deletes += self.deletes
        totals.txns += self.txns
        totals.rows_bytes += self._written_bytes - self.store.live.written

    def _put_format(self, batch: WriteBatch) -> None:
        """Upgrade the store's format if needed, so that older releases refuse to open rows that they cannot read."""
        # The checks go from the oldest format to the newest, so the last check that applies gives the format needed.
        needed = schema.FORMAT_LARGE_VALUES if self._large_event_rows else schema.FORMAT_INITIAL
        if self.tasks:
            needed = schema.FORMAT_TASKS
        changes_history = schema.HISTORY in self._cluster_changes
        if changes_history:
            needed = schema.FORMAT_RETENTION
        if self.tasks and self.has_subscriptions:
            needed = schema.FORMAT_SUBSCRIPTIONS
        if changes_history and history_state(self._cluster_changes[schema.HISTORY]).budget.prefixes:
            needed = schema.FORMAT_PREFIX_RETENTION
        if schema.FEATURE_LEVEL in self._cluster_changes:
            needed = schema.LEVEL_FORMATS[self.feature_level]
        if needed > self.store.format:
            batch.put(schema.META_FORMAT, schema.pack_u64(needed))
            self.store.format = needed

    async def settle(self) -> None:
        """Wait until RocksDB will not delay `commit`.

        Also release the memory reserved for responses, since the RPC server counts it from here on.
        """
        if self.store.engine.are_memtables_full():
            await self.store.engine.wait_for_memtable(self.budget())
        while self._meters:
            self._meters.pop().release()

    def _put_latest(self, batch: WriteBatch) -> None:
        for position in range(0, len(self._cleared_intervals), 2):  # lower and upper bounds alternate
            batch.delete_range(self._cleared_intervals[position], self._cleared_intervals[position + 1])
        # Write single keys after the range deletions. Any overlay key in a deleted range was put after that deletion.
        put = batch.put
        large_bytes = self._large_bytes
        for key, kv in self._overlay.items():
            if kv is None:
                batch.delete(schema.LATEST + key)
            else:
                put(schema.LATEST + key, kv if len(kv) < large_bytes else self._large_event_rows[key])

    def _put_other_rows(self, batch: WriteBatch) -> None:
        self._put_format(batch)
        self.leases.write(batch)
        if self.quotas is not None:
            self.quotas.write(batch)
        if self.write_receipts is not None:
            self.write_receipts(batch)
        self.ttls.write(batch)

        auth_rows = [(schema.AUTH + row, value) for row, value in self.auth.rows.items()]
        for row, value in (*self._cluster_changes.items(), *auth_rows, *self.ttl_records.rows.items()):
            if value is None:
                batch.delete(row)
            else:
                batch.put(row, value)

        tasks = self.tasks
        put = batch.put
        prefix = schema.TASK
        for row in sorted(tasks):  # RocksDB inserts a row much faster if it follows the previous one
            value = tasks[row]
            if value is None:
                batch.delete(prefix + row)
            else:
                put(prefix + row, value)

        for member, (boot, sequence) in self._last_requests.items():
            batch.put(schema.seen_row(member), schema.pack_pair(boot, sequence))

    def commit(self, applied_index: int, applied_term: int) -> None:
        """Make everything visible. Do not use the group afterwards."""
        batch = self._complete_batch()
        self._written_bytes += rows_bytes(batch)
        self._add_to_totals(self.store.totals)
        self._put_latest(batch)
        self._put_other_rows(batch)

        # Update the sizes that the quota counts.
        self._written_bytes += self._permanent_bytes + self.ttls.added_bytes + self.ttl_records.added_bytes
        self._live_bytes += self.ttls.added_bytes - self.ttls.removed_bytes
        for change in self.leases.changes:
            if change.granted:
                self._written_bytes += LEASE_BYTES
                self._live_bytes += LEASE_BYTES
            if change.row is None:
                self._live_bytes -= LEASE_BYTES
        live = self._base_sizes._replace(keys=self._live_bytes, written=self._written_bytes)
        live.put(batch, self.store.live, self.current_revision)

        self.store.commit(
            batch,
            StateRow(
                applied_index=applied_index,
                applied_term=applied_term,
                revision=self.current_revision,
                compact_revision=self.compact_revision,
                entry_time=self.entry_time,
            ),
        )

        # Bring what the store keeps in memory up to date with the batch.
        if self._stale_range is not NOWHERE:
            self.store.stale_range = self.store.stale_range.union(self._stale_range)
            self.store.drop_counts(self._stale_range.low, self._stale_range.high)
        if self._cleared_intervals:
            self.store.drop_counts(self._cleared_intervals[0], self._cleared_intervals[-1])
        self.store.update_counts(self._created_keys, self.deleted_keys)

        self.leases.committed()
        if self.quotas is not None:
            self.quotas.committed()
        self.ttls.committed()
        if schema.HISTORY in self._cluster_changes or schema.ERASURES in self._cluster_changes:
            self.store.load_history()
        self.store.live = live
        self.store.feature_level = self.feature_level
        self.store.auth = self.auth.table
        self.store.seen.update(self._last_requests)
