"""Range deletes and lease revokes. Both may cover any number of keys, so they work in time slices.

A small delete or revoke removes its keys one by one. A big one writes its rows of `versions` and `events` before the
commit, while readers still ignore them. It then removes all its keys from `latest` in one step: a delete writes a range
tombstone, and a revoke writes a row that hides the lease's keys (leases.py). Watchers read the events of a big one from
the store. Clients see the same result either way.

While a function of this module runs, nothing else may use its write group.

A *write group* is the uncommitted changes of some log entries. The rows of `latest` hold the current KeyValue of each
key. Each change has a row of `events`, and a row of `versions` that indexes it by key.
"""

import asyncio
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final, final

from kvstore.mvcc import schema
from kvstore.mvcc.encoding import delete_events, leases_of
from kvstore.mvcc.engine.table_file import TableFile
from kvstore.mvcc.latest import StoredScan
from kvstore.mvcc.leases import lease_of
from kvstore.mvcc.scans import CHUNK_BYTES, LARGE, large_kv
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.transaction import WriteGroup
from raft.varint import varint

# A delete or revoke counts as big if it would bring its write group above this many keys or bytes.
BIG_DELETE: Final = 10_000
BIG_DELETE_BYTES: Final = 16 << 20
# Minimum number of deletions for a separate table file. For fewer, its flush and fsyncs cost more than it saves.
FILE_KEYS_MIN: Final = 30_000
FILE_BYTES: Final = 16 << 20  # the size of one table file; its keys take about as much memory until it is written
_DELETION_BYTES: Final = 45  # the approximate size of a deletion's two rows, not counting the deleted key
_CHUNK: Final = 256
_KEY_AT: Final = 1  # a row of `latest` is one byte for its kind, and then the key

_Chunk = tuple[list[bytes], list[bytes]]  # a chunk of keys, and their KeyValues


async def delete_keys(
    group: WriteGroup, low: bytes, high: bytes | None, on_deleted: Callable[[list[bytes]], None] | None
) -> int:
    """Delete the live keys of [low, high), and return their number. `on_deleted` gets their KeyValues in chunks."""
    budget = group.budget()
    scan = _KeyScan(group, low, high)
    buffered_chunks: list[_Chunk] = []  # keys buffered until it is known whether the delete is big
    count = 0
    deleted_bytes = group.deleted_bytes
    # Earlier changes count towards BIG_DELETE too. Take the number of changes that this request has made, or the number
    # of keys that the write group has deleted one by one, whichever is larger.
    earlier_changes = max(group.request_changes, len(group.deleted_keys))
    deletion_writer = _DeletionWriter(group, budget)
    is_big = False

    while not scan.done:
        keys, kvs = scan.next()
        buffered_chunks.append((keys, kvs))
        count += len(keys)
        if on_deleted is not None:
            on_deleted(kvs)

        if keys and not is_big:
            deleted_bytes += sum(map(len, kvs))
            is_big = earlier_changes + count > BIG_DELETE or deleted_bytes > BIG_DELETE_BYTES
        if is_big:
            for keys, kvs in buffered_chunks:
                for lease in leases_of(kvs):
                    group.leases.schedule_sweep_of_bindings(lease)
                await deletion_writer.add(keys, kvs)
            buffered_chunks = []
        await budget.pause_if_spent()

    group.mark_range_empty(low, high)  # later scans of this group need not read the deleted rows
    if is_big:
        await deletion_writer.write()
        group.clear(low, high)
    else:
        for keys, kvs in buffered_chunks:
            await _delete_each(group, keys, kvs, budget)
    return count


async def revoke(group: WriteGroup, lease: int) -> None:
    """Revoke a lease and delete its keys, in key order."""
    budget = group.budget()
    keys: list[bytes] = []  # keys buffered until it is known whether the revoke is big
    kvs: list[bytes] = []
    size = 0
    deletion_writer = _DeletionWriter(group, budget)
    # An earlier revoke of the same lease ID may have left stale rows. Only a big revoke keeps those hidden from
    # readers, so treat this revoke as big in that case.
    is_big = bool(group.ended.get(lease))

    for key in _with_prefetching(group, group.leases.keys(lease)):
        kv = group.get_latest(key)
        # The lease's index may still list keys that are no longer bound to the lease.
        if kv is not None and lease_of(kv) == lease:
            keys.append(key)
            kvs.append(kv)
            size += len(kv)
            group.deletes += 1

        # Count the whole write group, since revoking many small leases is as much work as revoking a large one.
        if group.deleted_bytes + size > BIG_DELETE_BYTES or group.changed_keys + len(keys) > BIG_DELETE:
            is_big = True
        is_chunk_full = size > BIG_DELETE_BYTES or len(keys) >= _CHUNK
        if is_big and is_chunk_full:
            group.mark_keys_stale(keys)
            await deletion_writer.add(keys, kvs)
            keys = []
            kvs = []
            size = 0
        if budget.spent():
            await budget.pause()

    if is_big:
        group.mark_keys_stale(keys)
        await deletion_writer.add(keys, kvs)
        await deletion_writer.write()
        group.hide_lease(lease)
        group.leases.finish_large_revoke(lease, revision=group.ended[lease])
    else:
        await _delete_each(group, keys, kvs, budget)
        group.leases.finish_small_revoke(lease)


def _with_prefetching(group: WriteGroup, keys: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the keys, and prefetch their KeyValues in chunks."""
    while chunk := list(islice(keys, _CHUNK)):
        group.read_ahead(chunk)
        yield from chunk


async def _delete_each(group: WriteGroup, keys: list[bytes], kvs: list[bytes], budget: Budget) -> None:
    for start in range(0, len(keys), _CHUNK):
        group.delete_many(keys[start : start + _CHUNK], kvs[start : start + _CHUNK])
        await group.spill_if_large(budget)
        await budget.pause_if_spent()


@final
class _KeyScan:
    """Scans the live keys of a range, using a faster iterator where that is possible.

    The first chunk comes from an ordinary scan. If that scan has no rows to filter out, the next chunks come from
    `Engine.unchecked_rows`, which is twice as fast but stops silently at a read error. So an ordinary scan takes over
    where the fast one stops, and either confirms the end of the range or raises the error.
    """

    def __init__(self, group: WriteGroup, low: bytes, high: bytes | None) -> None:
        self._engine = group.store.engine
        self._scan = group.scan_latest(low, high)
        self._next_row, self._end_row = schema.latest_rows(low, high)
        self._may_use_fast_rows = self._scan.is_unfiltered
        self._fast_rows: Iterator[tuple[bytes, bytes]] | None = None

    @property
    def done(self) -> bool:
        return self._scan.done

    def next(self) -> _Chunk:
        """Return the next keys and their KeyValues. An empty result does not mean that the scan is done."""
        if self._fast_rows is not None:
            return self._next_fast(self._fast_rows)
        rows = self._scan.rows(_CHUNK)
        if self._may_use_fast_rows and not self._scan.done:
            last_row, _ = rows[-1]
            self._next_row = last_row + b"\0"
            self._fast_rows = self._engine.unchecked_rows(self._next_row, self._end_row)
        return [row[_KEY_AT:] for row, _ in rows], [kv for _, kv in rows]

    def _next_fast(self, rows: Iterator[tuple[bytes, bytes]]) -> _Chunk:
        keys: list[bytes] = []
        kvs: list[bytes] = []
        size = 0
        for row, value in islice(rows, _CHUNK):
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
            self._scan = StoredScan(self._engine.scan(self._next_row, self._end_row), ended={})
            self._fast_rows = None
            self._may_use_fast_rows = False
        return keys, kvs


@final
class _DeletionWriter:
    """Writes the rows of `versions` and `events` for consecutive deletions, whose keys must come in order.

    A large number of rows goes into a table file, which costs less than half as much as writing to the memtable.
    """

    def __init__(self, group: WriteGroup, budget: Budget) -> None:
        self._group = group
        self._budget = budget
        # Chunks of keys whose rows are not written yet, each with the sub-revision of its first key.
        self._chunks: list[tuple[list[bytes], int]] = []
        self._count = 0  # total number of keys in `_chunks`
        self._size = 0  # total size of their rows

    async def add(self, keys: list[bytes], kvs: list[bytes]) -> None:
        """Count the deletions in the write group, and buffer them until their rows would fill a file."""
        for start in range(0, len(keys), _CHUNK):
            chunk = keys[start : start + _CHUNK]
            first_sub = self._group.account_for_deletions(chunk, kvs[start : start + _CHUNK])
            self._chunks.append((chunk, first_sub))
            self._count += len(chunk)
            self._size += _DELETION_BYTES * len(chunk) + 2 * sum(map(len, chunk))
            if self._size >= FILE_BYTES:
                await self.write()
            await self._group.spill_if_large(self._budget)  # writes the TTL records of keys that had expired
            await self._budget.pause_if_spent()

    async def write(self) -> None:
        """Write the rows of all deletions that were added."""
        group = self._group
        engine = group.store.engine
        if self._count >= FILE_KEYS_MIN and engine.has_few_files():
            await self._write_file()
        else:
            for keys, first_sub in self._chunks:
                await engine.hold_compactions()
                group.put_deletions(keys, first_sub)
                await group.spill_if_large(self._budget)
                await self._budget.pause_if_spent()
        self._chunks = []
        self._count = 0
        self._size = 0

    async def _write_file(self) -> None:
        group = self._group
        store = group.store
        await store.engine.hold_compactions()
        # Ingesting the file makes its rows durable at once. Flush all earlier rows first, so that a crash cannot keep
        # the file and lose them.
        await group.spill(self._budget)
        with store.engine.table_file() as file:
            await asyncio.gather(store.engine.flush(), self._fill(file))
            await file.finish()
            store.engine.ingest(file)
        group.count_spilled(self._size)

    async def _fill(self, file: TableFile) -> None:
        """Add the rows in the sorted order that a table file needs: all events, and then all versions."""
        revision = self._group.current_revision + 1
        encoded_revision = varint(revision)
        for keys, first_sub in self._chunks:
            file.add(schema.event_rows(revision, first_sub, len(keys)), delete_events(keys, encoded_revision))
            await self._budget.pause_if_spent()
        for keys, first_sub in self._chunks:
            file.add(schema.version_keys(keys, revision, first_sub), [schema.TOMBSTONE] * len(keys))
            await self._budget.pause_if_spent()
