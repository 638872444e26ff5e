"""WriteGroup: collects the changes of some log entries until one WriteBatch makes all of them visible.

    group = WriteGroup(store)
    group.begin_entry(time)               for each log entry
    group.put(key, value, lease, prev)    for each change of a request
    group.end_request()
    await group.settle()
    group.commit(index, term)

Readers see all of a group or nothing, and a crash leaves the state from before it or after it.

The base class reads and changes keys. It collects their current values in `latest`, their events in `history`, and
their side effects in `leases`, `ttls`, `ttl_records`, `quotas` and `_live_bytes`. This class adds the other rows, and
commits everything.
"""

from collections.abc import Callable
from typing import Final, final

from rocksdict import WriteBatch

from kvstore.auth.changes import AuthChanges
from kvstore.common import levels
from kvstore.common.failpoints import fail_async
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.entry_cost import EntryCost
from kvstore.store.state.mvcc.group.key_writer import KeyWriter
from kvstore.store.state.mvcc.live import LEASE_BYTES, LiveBytes, SizeMark, mark_at, rows_bytes
from kvstore.store.state.mvcc.meta_rows import Epoch, StateRow, history_state
from kvstore.store.state.mvcc.quotas import QuotaChanges
from kvstore.store.state.mvcc.reader import NOTHING_EXPIRED
from kvstore.store.state.mvcc.reads.meter import Allowance, Meter, unmetered
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore

SPILL_BYTES: Final = 64 << 10  # about 700 deletions; writing that many holds the GIL for 1 ms
_NEWEST_FORMAT: Final = schema.FORMATS[-1]
_NEVER_SEEN: Final = (-1, -1)  # a (boot, sequence) before that of every request


@final
class WriteGroup(KeyWriter):
    """The uncommitted changes of some log entries. Only one group may be in use at a time."""

    def __init__(self, store: MvccStore, *, emit_events: bool = True) -> None:
        """`emit_events` says whether to collect `events` for watchers."""
        super().__init__(store, emit_events)
        self.auth = AuthChanges(store.auth)
        self.epoch = store.epoch
        # The changed task rows, by their row keys without the prefix `schema.TASK`. A value of None deletes the row.
        self.tasks: dict[bytes, bytes | None] = {}
        self.has_subscriptions = False  # whether the tasks include a subscription
        self.write_receipts: Callable[[WriteBatch], None] | None = None
        self._cluster_changes: dict[bytes, bytes | None] = {}  # a value of None deletes the row
        self._last_requests: dict[int, tuple[int, int]] = {}  # member ID -> (boot, sequence) of its last request

        # For the storage quota.
        self._base_sizes = store.live  # the sizes before this group's writes, adjusted by any compaction
        self._permanent_bytes = 0  # the size of new rows that are never deleted

        # The current entry and request.
        self.is_metered = True  # False disables the memory limit for a response that every member must build
        self.txn_succeeded: bool | None = None  # whether the compares of the last txn held
        self._cost: EntryCost | None = None
        self._meters: list[Meter] = []

        # Counters for /metrics.
        self.deletes = 0
        self.txns = 0

    @property
    def has_data_only(self) -> bool:
        """Whether this group changes only keys and tasks, and no leases, permissions or members."""
        auth = self.auth
        return not (self.leases.changes or self._cluster_changes or auth.rows or auth.tokens)

    # Entries and requests

    def begin_entry(self, time: int) -> None:
        """Start the requests of another entry. `time` is that entry's time, in nanoseconds since 1970."""
        self.entry_time = max(self.entry_time, time)
        # Keys expire by the time of the entry. NOTHING_EXPIRED lets requests skip all checks of TTLs.
        self._expired_until = self.entry_time if self.ttls.may_be_due(self.entry_time) else NOTHING_EXPIRED
        self._cost = None

    def begin_keyed_request(self, is_metered: bool) -> None:
        """Start a request that has an idempotency key. `is_metered` limits the memory of its response."""
        # Keep this reset in its own method. If inlined, mypyc infers that the field stays None and rejects a bool.
        self.txn_succeeded = None
        self.is_metered = is_metered

    def begin_metered_request(self) -> EntryCost:
        """Return the entry's budget of work (not of memory), with a fresh share for the next request."""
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

    def seen(self, member: int) -> tuple[int, int]:
        """Return (boot, sequence) of the last applied request from this member, to detect duplicates."""
        return self._last_requests.get(member) or self.store.seen.get(member) or _NEVER_SEEN

    def see(self, member: int, identity: tuple[int, int]) -> None:
        """Record the (boot, sequence) of a request from this member as applied."""
        self._last_requests[member] = identity

    def put_record(self, record: bytes) -> None:
        """Store the EntryRecord of the log entry that ended at the current revision. It may span several revisions."""
        self.history.batch.put(schema.record_row(self.current_revision), record)

    # Cluster rows: members, alarms and settings

    @property
    def has_cluster_rows(self) -> bool:
        return bool(self._cluster_changes)

    def get_cluster_row(self, row: bytes) -> bytes | None:
        return self._cluster_changes[row] if row in self._cluster_changes else self.store.get(row)

    def cluster_rows(self, low: bytes, high: bytes) -> list[tuple[bytes, bytes]]:
        """The rows of [low, high), in order."""
        rows: dict[bytes, bytes | None] = dict(self.store.cluster_rows(low, high))
        rows.update({row: value for row, value in self._cluster_changes.items() if low <= row < high})
        return [(row, value) for row, value in sorted(rows.items()) if value is not None]

    def put_cluster_row(self, row: bytes, value: bytes) -> None:
        self._cluster_changes[row] = value

    def delete_cluster_row(self, row: bytes) -> None:
        self._cluster_changes[row] = None

    def set_epoch(self, epoch: Epoch) -> None:
        self.epoch = epoch
        self.put_cluster_row(schema.EPOCH, epoch.encode())

    # Quotas

    def open_quotas(self) -> QuotaChanges:
        """Return the quotas, to set or remove one."""
        if self.quotas is None:
            self.quotas = QuotaChanges(self.store.quotas)
        return self.quotas

    def count_for_quota(self, size: int) -> None:
        """Add the size of a permanent row to the size that the quota counts."""
        self._live_bytes += size
        self._permanent_bytes += size

    def compact(self, revision: int) -> None:
        """Set the compact revision, so that the quota stops counting the changes before it."""
        assert self.compact_revision < revision <= self.current_revision
        self.compact_revision = revision
        # A SizeMark has the size of the live keys, and the total bytes written, as of one revision.
        if revision == self.current_revision:
            batch = self.history.drain_buffer()  # moves buffered rows into the batch, where they stay for the commit
            history_bytes = self.history.spilled_bytes + rows_bytes(batch)
            mark = SizeMark(key_bytes=self._live_bytes, written_bytes=self._base_sizes.written + history_bytes)
        else:  # the store has saved its sizes at some past revisions
            mark = mark_at(self.store.scan(schema.live_mark_row(revision), schema.LIVE_MARKS_END))
        self._base_sizes = self._base_sizes.compacted(mark)

    # Spilling: writing history rows ahead of the commit, to bound memory

    @property
    def size_bytes(self) -> int:
        """The size of the group's history rows, including the spilled ones."""
        size: int = self.history.batch.size_in_bytes()
        return size + self.history.spilled_bytes

    async def spill(self, budget: Budget) -> None:
        """Write the rows collected so far. They stay invisible until the commit."""
        if self.history.batch.is_empty():
            return
        await self.store.engine.wait_for_memtable(budget)
        await fail_async("applyBeforeSpill")
        self.history.spill()

    async def spill_if_large(self, budget: Budget) -> None:
        if self.history.batch.size_in_bytes() >= SPILL_BYTES:
            await self.spill(budget)

    # Committing

    async def settle(self) -> None:
        """Wait until RocksDB will not delay `commit`.

        Also release the memory reserved for responses, since the RPC server counts it from here on.
        """
        if self.store.engine.are_memtables_full():
            await self.store.engine.wait_for_memtable(self.budget())
        while self._meters:
            self._meters.pop().release()

    def commit(self, applied_index: int, applied_term: int) -> None:
        """Make everything visible. Do not use the group afterwards."""
        batch = self.history.drain_buffer()
        history_bytes = self.history.spilled_bytes + rows_bytes(batch)

        totals = self.store.totals
        totals.puts += self.history.put_count
        totals.deletes += self.deletes
        totals.txns += self.txns
        totals.rows_bytes += history_bytes

        self.latest.write(batch)
        self._put_other_rows(batch)
        sizes = self._new_sizes(history_bytes)
        sizes.put(batch, self.store.live, self.current_revision)

        state = StateRow(applied_index, applied_term, self.current_revision, self.compact_revision, self.entry_time)
        self.store.commit(batch, state)
        self._update_store(sizes)

    def _new_sizes(self, history_bytes: int) -> LiveBytes:
        """Return the sizes after the commit: that of all that exists, and that of all that was ever written."""
        live_bytes = self._live_bytes + self.ttls.added_bytes - self.ttls.removed_bytes
        added_bytes = history_bytes + self._permanent_bytes + self.ttls.added_bytes + self.ttl_records.added_bytes
        for change in self.leases.changes:
            if change.granted:
                added_bytes += LEASE_BYTES
                live_bytes += LEASE_BYTES
            if change.row is None:  # revoked
                live_bytes -= LEASE_BYTES
        base = self._base_sizes
        written_bytes = base.written + added_bytes
        # The last two fields are the same two sizes as of the compact revision.
        return LiveBytes(live_bytes, written_bytes, base.base_keys, base.base_written)

    def _put_other_rows(self, batch: WriteBatch) -> None:
        if self.store.format < _NEWEST_FORMAT:
            self._put_format(batch)
        self.leases.write(batch)
        if self.quotas is not None:
            self.quotas.write(batch)
        if self.write_receipts is not None:
            self.write_receipts(batch)
        self.ttls.write(batch)

        if self._cluster_changes:
            _write_rows(batch, b"", self._cluster_changes)
        if self.auth.rows:
            _write_rows(batch, schema.AUTH, self.auth.rows)
        for row, record in self.ttl_records.rows.items():
            batch.put(row, record)
        if self.tasks:
            _write_rows(batch, schema.TASK, self.tasks)
        for member, (boot, sequence) in self._last_requests.items():
            batch.put(schema.seen_row(member), schema.pack_pair(boot, sequence))

    def _put_format(self, batch: WriteBatch) -> None:
        """Upgrade the store's format if needed, so that older releases refuse to open rows that they cannot read."""
        retention = self._cluster_changes.get(schema.HISTORY)
        # Each format includes the older ones, so the cases go from the newest format to the oldest.
        if self.epoch.awaits_jump:  # an older release would serve without the jump
            needed = schema.LEVEL_FORMATS[levels.EPOCHS]
        elif schema.FEATURE_LEVEL in self._cluster_changes:
            needed = schema.LEVEL_FORMATS[self.feature_level]
        elif retention is not None and history_state(retention).budget.prefixes:
            needed = schema.FORMAT_PREFIX_RETENTION
        elif self.tasks and self.has_subscriptions:
            needed = schema.FORMAT_SUBSCRIPTIONS
        elif schema.HISTORY in self._cluster_changes:
            needed = schema.FORMAT_RETENTION
        elif self.tasks:
            needed = schema.FORMAT_TASKS
        elif self.latest.large_event_rows:
            needed = schema.FORMAT_LARGE_VALUES
        else:
            return

        if needed > self.store.format:
            batch.put(schema.META_FORMAT, schema.pack_u64(needed))
            self.store.format = needed

    def _update_store(self, sizes: LiveBytes) -> None:
        """Bring what the store keeps in memory up to date with the committed batch."""
        self.latest.committed(self.store)
        self.leases.committed()
        if self.quotas is not None:
            self.quotas.committed()
        self.ttls.committed()
        if schema.HISTORY in self._cluster_changes or schema.ERASURES in self._cluster_changes:
            self.store.load_history()
        self.store.live = sizes
        self.store.feature_level = self.feature_level
        self.store.epoch = self.epoch
        self.store.auth = self.auth.table
        self.store.seen.update(self._last_requests)


def _write_rows(batch: WriteBatch, prefix: bytes, changes: dict[bytes, bytes | None]) -> None:
    """Put or delete rows, whose keys are given without their common prefix."""
    put = batch.put
    for row in sorted(changes):  # RocksDB inserts a row much faster if it follows the previous one
        value = changes[row]
        if value is None:
            batch.delete(prefix + row)
        else:
            put(prefix + row, value)
