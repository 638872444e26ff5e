"""Range deletes and lease revokes. Both may cover any number of keys, so they work in time slices (`budget`).

Both change a *write group*, the uncommitted changes of some log entries, which nothing else may use meanwhile. They
buffer keys until it is known whether the operation is small or big. Clients see the same result either way.

    small   The keys are deleted one by one.
    big     A DeletionWriter writes their history ahead of the commit, and then all keys disappear in one step. For
            that, a delete writes a range tombstone, and a revoke writes a row that hides the lease's keys.

`kvs` are the encoded KeyValues of `keys`.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import leases_of
from kvstore.store.state.mvcc.group.deletion_writer import DeletionWriter
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.latest import StaleLeases, StoredScan
from kvstore.store.state.mvcc.leases import lease_of
from kvstore.store.state.mvcc.scans import CHUNK_BYTES, LARGE, large_kv
from kvstore.store.state.mvcc.slices import Budget

# A delete or revoke counts as big if it would bring its write group above this many keys or bytes.
BIG_DELETE: Final = 10_000  # keys
BIG_DELETE_BYTES: Final = 16 << 20
_CHUNK: Final = 256  # keys that are handled in one step

OnDeleted = Callable[[list[bytes]], None]
_KEY_AT: Final = 1  # the row of a live key is named by one byte for its kind, and then the key

Chunk = tuple[list[bytes], list[bytes]]  # keys, and their encoded KeyValues


@final
class KeyScan:
    """Reads the live keys of a range in chunks, as fast as possible, for a delete that may cover millions of keys.

        first chunk    an ordinary scan, which is all that most deletes need
        next chunks    `Engine.unchecked_rows`, which is twice as fast, but stops silently at a read error
        the end        an ordinary scan again, which either confirms the end of the range or raises the error

    If the ordinary scan has to filter the stored rows, for example because of uncommitted changes, it reads all chunks.
    Call `next` until `done` is true.
    """

    def __init__(self, group: WriteGroup, low: bytes, high: bytes | None, chunk_keys: int) -> None:
        self._chunk_keys = chunk_keys
        self._engine = group.store.engine
        self._scan = group.scan_latest(low, high)
        self._next_row, self._end_row = schema.latest_rows(low, high)
        self._may_use_fast_rows = self._scan.is_unfiltered
        self._fast_rows: Iterator[tuple[bytes, bytes]] | None = None

    @property
    def done(self) -> bool:
        return self._scan.done

    def next(self) -> Chunk:
        """Return the next keys and their KeyValues. An empty result does not mean that the scan is done."""
        if self._fast_rows is not None:
            return self._next_fast(self._fast_rows)
        rows = self._scan.rows(self._chunk_keys)
        if self._may_use_fast_rows and not self._scan.done:
            last_row, _ = rows[-1]
            self._next_row = last_row + b"\0"
            self._fast_rows = self._engine.unchecked_rows(self._next_row, self._end_row)
        return [row[_KEY_AT:] for row, _ in rows], [kv for _, kv in rows]

    def _next_fast(self, rows: Iterator[tuple[bytes, bytes]]) -> Chunk:
        keys: list[bytes] = []
        kvs: list[bytes] = []
        size = 0
        for row, value in islice(rows, self._chunk_keys):
            # The row of a large value only points to the event that holds it.
            kv = large_kv(self._engine, value) if value[0] == LARGE else value
            keys.append(row[_KEY_AT:])
            kvs.append(kv)
            size += len(kv)
            if size >= CHUNK_BYTES:
                break

        if keys:
            self._next_row = schema.LATEST + keys[-1] + b"\0"
        else:
            self._resume_checked_scan()
        return keys, kvs

    def _resume_checked_scan(self) -> None:
        no_revoked_leases: StaleLeases = {}  # or else the scan would have been filtered
        self._scan = StoredScan(self._engine.scan(self._next_row, self._end_row), no_revoked_leases)
        self._fast_rows = None
        self._may_use_fast_rows = False


async def delete_keys(group: WriteGroup, low: bytes, high: bytes | None, on_deleted: OnDeleted | None) -> int:
    """Delete the live keys of [low, high), and return their number. `on_deleted` gets their KeyValues in chunks."""
    budget = group.budget()
    scan = KeyScan(group, low, high, _CHUNK)
    # Earlier changes of this request, or earlier deletions of the write group, leave less room for a small delete.
    small_keys_max = BIG_DELETE - max(group.request_changes, len(group.latest.deleted_keys))
    small_bytes_max = BIG_DELETE_BYTES - group.latest.deleted_bytes
    buffered: list[Chunk] = []
    count = 0
    size = 0
    is_big = False

    while not scan.done:
        keys, kvs = scan.next()
        if on_deleted is not None:
            on_deleted(kvs)
        buffered.append((keys, kvs))
        count += len(keys)
        if keys:
            size += sum(map(len, kvs))
            is_big = count > small_keys_max or size > small_bytes_max
        if is_big:
            break
        await budget.pause_if_spent()

    if is_big:
        big_delete = _BigDelete(group, budget)
        await big_delete.take(buffered)
        await big_delete.take_rest_of(scan, on_deleted)
        return await big_delete.finish(low, high)

    group.mark_range_empty(low, high)  # only a hint, so that later scans skip the range
    for keys, kvs in buffered:
        await _delete_each(group, keys, kvs, budget)
    return count


@final
class _BigDelete:
    """The rest of a range delete that has turned out to be big."""

    def __init__(self, group: WriteGroup, budget: Budget) -> None:
        self._group = group
        self._budget = budget
        self._writer = DeletionWriter(group, budget, _CHUNK)
        self._count = 0

    async def take(self, chunks: list[Chunk]) -> None:
        """Pass the chunks to the writer, and empty the list to free their memory."""
        for keys, kvs in chunks:
            for lease in leases_of(kvs):  # each lease's index of its keys is cleaned in the background
                self._group.leases.schedule_sweep_of_bindings(lease)
            await self._writer.add(keys, kvs)
            self._count += len(keys)
        chunks.clear()
        await self._budget.pause_if_spent()

    async def take_rest_of(self, scan: KeyScan, on_deleted: OnDeleted | None) -> None:
        while not scan.done:
            keys, kvs = scan.next()
            if on_deleted is not None:
                on_deleted(kvs)
            await self.take([(keys, kvs)])

    async def finish(self, low: bytes, high: bytes | None) -> int:
        """Remove the range [low, high), and return the number of deleted keys."""
        self._group.mark_range_empty(low, high)
        await self._writer.write()
        self._group.finish_big_delete(low, high)  # adds the range tombstone
        return self._count


async def revoke(group: WriteGroup, lease: int) -> None:
    """Revoke a lease and delete its keys, in key order."""
    revocation = _Revocation(group, lease)
    await revocation.collect_keys()
    await revocation.finish()


@final
class _Revocation:
    """The revoke of one lease. `group.ended` maps a lease to the revision up to which a big revoke hides its keys."""

    def __init__(self, group: WriteGroup, lease: int) -> None:
        self._group = group
        self._lease = lease
        self._budget = group.budget()
        self._writer = DeletionWriter(group, self._budget, _CHUNK)
        # An earlier revoke of the same lease ID may have left hidden keys. Only a big revoke keeps those hidden.
        self._is_big = bool(group.ended.get(lease))

        # The buffer.
        self._keys: list[bytes] = []
        self._kvs: list[bytes] = []
        self._size = 0

    async def collect_keys(self) -> None:
        group = self._group
        for key in _with_prefetching(group, group.leases.keys(self._lease)):
            kv = group.get_latest(key)
            # The lease's index may still list keys that are no longer bound to the lease.
            if kv is not None and lease_of(kv) == self._lease:
                self._keys.append(key)
                self._kvs.append(kv)
                self._size += len(kv)
                group.deletes += 1  # for /metrics, where a range delete counts once, but a revoke once per key
            else:
                group.leases.schedule_sweep_of_bindings(self._lease)

            # Count the whole write group, since revoking many small leases is as much work as revoking a big one.
            total_bytes = group.latest.deleted_bytes + self._size
            total_keys = len(group.latest.overlay) + len(self._keys)  # `overlay` has every key that the group changed
            if total_bytes > BIG_DELETE_BYTES or total_keys > BIG_DELETE:
                self._is_big = True
            is_buffer_full = self._size > BIG_DELETE_BYTES or len(self._keys) >= _CHUNK
            if self._is_big and is_buffer_full:
                await self._flush_buffer()
            if self._budget.spent():
                await self._budget.pause()

    async def finish(self) -> None:
        group = self._group
        if self._is_big:
            await self._flush_buffer()
            await self._writer.write()
            group.finish_big_revoke(self._lease)  # hides the keys, by adding the lease to `group.ended`
            revoked_at = group.ended[self._lease]
            group.leases.finish_big_revoke(self._lease, revoked_at)  # removes the lease itself
        else:
            await _delete_each(group, self._keys, self._kvs, self._budget)
            group.leases.remove(self._lease)

    async def _flush_buffer(self) -> None:
        self._group.latest.mark_stale(self._keys)  # prepares them for `finish_big_revoke`
        await self._writer.add(self._keys, self._kvs)
        self._keys = []
        self._kvs = []
        self._size = 0


def _with_prefetching(group: WriteGroup, keys: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the keys, and prefetch their KeyValues in chunks."""
    while chunk := list(islice(keys, _CHUNK)):
        group.read_ahead(chunk)
        yield from chunk


async def _delete_each(group: WriteGroup, keys: list[bytes], kvs: list[bytes], budget: Budget) -> None:
    for start in range(0, len(keys), _CHUNK):
        group.delete_many(keys[start : start + _CHUNK], kvs[start : start + _CHUNK])
        await group.spill_if_large(budget)  # writes history rows ahead of the commit, to bound memory
        await budget.pause_if_spent()
