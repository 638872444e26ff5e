"""Leases in the store: their rows, the keys bound to them, and cleaning up after big revokes.

    lease      g ID          -> its TTL, and what was left of it at the last checkpoint
    binding    k ID KEY      -> empty; it counts only while the key's KeyValue names the lease
    stale      m ended/ ID   -> the revision of a big revoke, or 0 if only bindings are left to remove

Expiry times are not part of the replicated state: the leader tracks them (store/leases/lessor.py).

A *small* revoke deletes its keys and bindings at once. With a million keys, that would block the event loop for
seconds. So a *big* revoke or delete leaves *stale* rows behind. `store.ended` lists the *stale leases*, which have such
rows; after a big delete, a stale lease may still be live. For example, lease 7 is revoked at revision 90:

    1. The revoke writes `m ended/ 7` -> 90.
    2. Readers skip the rows of `latest` (the current KeyValues) that name lease 7 and are not newer than revision 90.
    3. LeaseSweeper deletes these rows and their bindings in the background, and then `m ended/ 7`.

Neither clients nor other members can see how far the sweeper has got.
"""

from collections.abc import AsyncIterator, Callable, Iterator
from heapq import merge
from struct import Struct
from typing import Final, NamedTuple, final

from rocksdict import WriteBatch

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import decoded
from kvstore.store.state.mvcc.latest import NOWHERE, StaleLeases
from kvstore.store.state.mvcc.reads.meter import Meter
from kvstore.store.state.mvcc.scans import Scan
from kvstore.store.state.mvcc.schema import leased_row as binding_row
from kvstore.store.state.mvcc.schema import leased_rows as binding_rows
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import EngineReader, MvccStore, Reader

_CHUNK: Final = 256
_CHECKED_MAX: Final = 10_000  # how many leases with exact bindings are remembered; they take about 1 MB
# Stored instead of the revision of a big revoke if only the lease's bindings are stale.
_NOT_REVOKED: Final = 0
_ROW: Final = Struct(">qq")
_KEY_AT: Final = 9  # a lease-to-key index row begins with 1 byte for its kind and 8 for the lease ID


class LeaseRow(NamedTuple):
    """The replicated state of a lease. Times are in seconds."""

    ttl: int
    remaining: int  # the time left at the last checkpoint; 0 if there was none since the last renewal

    def encode(self) -> bytes:
        return _ROW.pack(self.ttl, self.remaining)


def decode_row(row: bytes) -> LeaseRow:
    return LeaseRow(*_ROW.unpack(row))


def lease_of(kv: bytes) -> int:
    """The lease that an encoded KeyValue is bound to; 0: none."""
    return KeyValue.FromString(kv).lease


async def read_leases(reader: Reader) -> AsyncIterator[list[tuple[int, LeaseRow]]]:
    """Yield all leases in chunks, pausing between chunks."""
    budget = reader.budget()
    scan = reader.scan(schema.LEASE, schema.after(schema.LEASE))
    while rows := scan.rows(_CHUNK):
        yield [(schema.lease_id_in(row), decode_row(value)) for row, value in rows]
        await budget.pause_if_spent()


async def visit_keys(reader: EngineReader, lease: int, visit: Callable[[list[bytes]], None]) -> None:
    """Call `visit` with the keys that are bound to a lease, in key order and in chunks.

    Earlier releases could leave bindings behind without listing their lease as stale. This one cannot, so the bindings
    of a lease are checked against its keys only until they have once been found exact.
    """
    budget = reader.budget()
    checked_at = reader.checked_leases
    is_exact = lease not in reader.ended
    is_trusted = is_exact and checked_at.get(lease, schema.REVISION_MAX) <= reader.current_revision
    scan = reader.scan(*binding_rows(lease))
    while rows := scan.keys(_CHUNK):
        keys = [row[_KEY_AT:] for row in rows]
        if not is_trusted:
            kvs = reader.read_ahead(keys)
            messages = decoded([kv or b"" for kv in kvs.values()])  # a missing key thus has no lease
            leases = dict(zip(kvs, [message.lease for message in messages], strict=True))
            for key in keys:
                if key not in leases:  # its value may be large
                    leases[key] = lease_of(reader.get_latest(key) or b"")
                    await budget.pause_if_spent()
            keys = [key for key in keys if leases[key] == lease]
            is_exact = is_exact and len(keys) == len(rows)
        visit(keys)
        await budget.pause_if_spent()
    if is_exact and not is_trusted:
        if len(checked_at) >= _CHECKED_MAX:
            checked_at.clear()
        checked_at[lease] = reader.current_revision


async def keys_of(reader: EngineReader, lease: int) -> list[bytes]:
    """Return the keys bound to a lease, in key order. Raises KvError if they exceed the memory for responses."""
    keys: list[bytes] = []
    meter = Meter(reader.responses)

    def keep(chunk: list[bytes]) -> None:
        meter.keep(chunk)
        keys.extend(chunk)

    with meter:
        await visit_keys(reader, lease, keep)
    return keys


class LeaseChange(NamedTuple):
    """A change of a lease, for the lessor, which tracks expiry."""

    lease: int
    row: LeaseRow | None  # None if the lease was revoked
    granted: bool  # whether the lease is new


@final
class LeaseOverlay:
    """A write group's uncommitted changes to leases, and to the index from each lease to its keys."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._changed_leases: dict[int, LeaseRow | None] = {}  # the changed leases; None if the lease was revoked
        self._bindings: dict[int, dict[bytes, bool]] = {}  # lease -> key -> True to bind the key, False to unbind it
        self._with_stale_bindings: set[int] = set()  # leases with stale index rows for LeaseSweeper to remove
        self._big_revokes: StaleLeases = {}  # lease -> the revision of its revoke
        self.changes: list[LeaseChange] = []

    def get(self, lease: int) -> LeaseRow | None:
        if lease in self._changed_leases:
            return self._changed_leases[lease]
        row = self._store.get(schema.lease_row(lease))
        return None if row is None else decode_row(row)

    def grant(self, lease: int, ttl: int) -> None:
        row = LeaseRow(ttl, remaining=0)
        self._changed_leases[lease] = row
        self.changes.append(LeaseChange(lease, row, granted=True))

    def checkpoint(self, lease: int, before: LeaseRow, remaining: int) -> None:
        row = LeaseRow(before.ttl, remaining)
        self._changed_leases[lease] = row
        self.changes.append(LeaseChange(lease, row, granted=False))

    def bind(self, lease: int, key: bytes) -> None:
        self._bindings.setdefault(lease, {})[key] = True

    def unbind(self, lease: int, key: bytes) -> None:
        self._bindings.setdefault(lease, {})[key] = False

    def schedule_sweep_of_bindings(self, lease: int) -> None:
        """Note that the lease has bindings without a key, as a big delete leaves them."""
        self._with_stale_bindings.add(lease)

    def keys(self, lease: int, start: bytes = b"") -> Iterator[bytes]:
        """Keys from `start` on that may be bound to the lease at this moment, in key order."""
        changed = self._bindings.get(lease, {})
        added = sorted(key for key, bound in changed.items() if bound and key >= start)
        if lease in self._big_revokes:
            return iter(added)  # this group has revoked the lease, so its stored bindings are void
        low, high = binding_rows(lease)
        stored = (key for key in _stored_keys(self._store.scan(low + start, high)) if key not in changed)
        return merge(stored, added)

    def remove(self, lease: int) -> None:
        """Remove a lease. A small revoke has unbound its keys one by one.

        A range tombstone would be shorter, but after each new one, RocksDB's next read sorts all those of the memtable.
        """
        self._changed_leases[lease] = None
        self.changes.append(LeaseChange(lease, row=None, granted=False))

    def finish_big_revoke(self, lease: int, revision: int) -> None:
        """Remove a lease whose keys count as deleted at `revision`, and leave their rows to LeaseSweeper."""
        self.remove(lease)
        self._big_revokes[lease] = revision  # the bindings stay, since the sweeper finds the keys through them

    def write(self, batch: WriteBatch) -> None:
        """Add all changes to the last batch of the group."""
        if not self._has_changes:
            return

        for lease, row in self._changed_leases.items():
            if row is None:
                batch.delete(schema.lease_row(lease))
            else:
                batch.put(schema.lease_row(lease), row.encode())

        for lease, keys in self._bindings.items():
            for key, bound in keys.items():
                if bound:
                    batch.put(binding_row(lease, key), b"")
                else:
                    batch.delete(binding_row(lease, key))

        for lease, revision in self._stale_leases().items():
            batch.put(schema.stale_lease_row(lease), schema.pack_u64(revision))

    @property
    def _has_changes(self) -> bool:
        return bool(self._changed_leases or self._bindings or self._with_stale_bindings or self._big_revokes)

    def _stale_leases(self) -> StaleLeases:
        """Return the leases that this group leaves to LeaseSweeper, each with the revision of its revoke or 0."""
        # Keep the revision of an earlier big revoke, whose rows must stay hidden.
        stale_leases = {
            lease: self._store.ended.get(lease, _NOT_REVOKED) for lease in sorted(self._with_stale_bindings)
        }
        return stale_leases | self._big_revokes

    def committed(self) -> None:
        """Pass the leases with stale rows on to the store. Call this once the batch is written."""
        if not self._with_stale_bindings and not self._big_revokes:
            return
        stale_leases = self._stale_leases()
        if stale_leases:
            self._store.ended = self._store.ended | stale_leases
            self._store.stale_since_sweep_began.update(stale_leases)


def _stored_keys(scan: Scan) -> Iterator[bytes]:
    count = 1  # start with a single row, since some callers need only one
    while rows := scan.keys(count):
        count = _CHUNK
        for row in rows:
            yield row[_KEY_AT:]


@final
class LeaseSweeper:
    """Removes the rows that big revokes and deletes leave behind. Check `pending` at startup and after commits."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._running = False

    @property
    def pending(self) -> bool:
        return bool(self._store.ended) and not self._running

    async def run(self) -> None:
        """Sweep until no stale rows are left, including those that appear meanwhile."""
        assert not self._running, "one run at a time"
        self._running = True
        try:
            while self._store.ended:
                await self._sweep_all()
        finally:
            self._running = False

    async def _sweep_all(self) -> None:
        """Sweep all leases with stale rows. One time budget covers all, since there may be thousands of tiny ones."""
        store = self._store
        engine = store.engine
        budget = store.background_budget()
        store.stale_since_sweep_began.clear()
        for lease, revision in store.ended.items():
            await self._sweep(lease, revision, budget)
            await budget.pause_if_spent()
            if store.engine is not engine:
                return  # a snapshot has replaced the state, so these leases are out of date
        self._forget_swept_leases()

    def _forget_swept_leases(self) -> None:
        """Remove the `m ended/` rows, except those of the leases that got more stale rows during this pass."""
        store = self._store
        unswept = {lease: store.ended[lease] for lease in sorted(store.stale_since_sweep_began)}
        batch = store.engine.batch()
        batch.delete_range(schema.META_ENDED, schema.after(schema.META_ENDED))
        for lease, revision in unswept.items():
            batch.put(schema.stale_lease_row(lease), schema.pack_u64(revision))
        store.write(batch)
        store.ended = unswept
        if not unswept:
            store.stale_range = NOWHERE  # readers need no longer check for stale rows

    async def _sweep(self, lease: int, revoked_at: int, budget: Budget) -> None:
        """Delete a lease's stale bindings, and the rows of `latest` that its revoke has hidden."""
        store = self._store
        engine = store.engine
        scan = store.scan(*binding_rows(lease))
        while rows := scan.keys(_CHUNK):
            await engine.wait_for_memtable(budget)
            if store.engine is not engine:
                return  # a snapshot has replaced the state

            # Nothing awaits from here to the write, so no key can change between its check and its deletion.
            batch = engine.batch()
            for row in rows:
                key = row[_KEY_AT:]
                kv = engine.get_latest(key)
                message = None if kv is None else KeyValue.FromString(kv)
                if message is None or message.lease != lease:  # the key was deleted, or has left the lease
                    batch.delete(row)
                elif message.mod_revision <= revoked_at:  # a newer key belongs to a live lease, and stays
                    batch.delete(row)
                    batch.delete(schema.LATEST + key)
            store.write(batch)
            await budget.pause_if_spent()
