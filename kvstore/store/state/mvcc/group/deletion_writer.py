"""Writes the history of a big delete before its commit, so that it need not fit into memory.

Each deletion has two rows: one of `events`, which is ordered by revision, and one of `versions`, which is ordered by
key. Readers ignore them until the commit. All deletions share one revision, in which `sub` is the position of each.

A *write group* is the uncommitted changes of some log entries. To *spill* is to write its history rows early.

`hold_merges` keeps RocksDB's background merges from competing with the delete. A hold expires after a few seconds, so
it is renewed repeatedly and never released.
"""

import asyncio
from typing import Final, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import delete_events
from kvstore.store.state.mvcc.engine.table_file import TableFile
from kvstore.store.state.mvcc.group.history_batch import event_row_list, version_row_list
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.slices import Budget
from raft.varint import varint

# Minimum number of deletions for a separate table file. For fewer, its flush and fsyncs cost more than it saves.
FILE_KEYS_MIN: Final = 30_000
FILE_BYTES: Final = 16 << 20  # the size of one table file; its keys take about as much memory until it is written
_DELETION_BYTES: Final = 45  # the approximate size of a deletion's two rows, not counting the deleted key


@final
class DeletionWriter:
    """Writes the rows of `versions` and `events` for consecutive deletions, whose keys must come in order.

    A large number of rows goes into a table file, which costs less than half as much as writing to the memtable.
    """

    def __init__(self, group: WriteGroup, budget: Budget, keys_per_chunk: int) -> None:
        """keys_per_chunk: how many keys to handle between two checks of `budget`, the time slice."""
        self._keys_per_chunk = keys_per_chunk
        self._group = group
        self._budget = budget
        # Chunks of keys whose rows are not written yet, each with the sub-revision of its first key.
        self._chunks: list[tuple[list[bytes], int]] = []
        self._count = 0  # total number of keys in `_chunks`
        self._size = 0  # total size of their rows

    async def add(self, keys: list[bytes], kvs: list[bytes]) -> None:
        """Count the deletions in the write group, and buffer them until their rows would fill a file.

        kvs: the encoded KeyValues that the keys had.
        """
        for start in range(0, len(keys), self._keys_per_chunk):
            chunk = keys[start : start + self._keys_per_chunk]
            first_sub = self._group.account_for_deletions(chunk, kvs[start : start + self._keys_per_chunk])
            self._chunks.append((chunk, first_sub))
            self._count += len(chunk)
            self._size += _DELETION_BYTES * len(chunk) + 2 * sum(map(len, chunk))
            if self._size >= FILE_BYTES:
                await self.write()
            # `account_for_deletions` adds a history row for each key whose TTL had expired, and these may pile up.
            await self._group.spill_if_large(self._budget)
            await self._budget.pause_if_spent()

    async def write(self) -> None:
        """Write the rows of all deletions that were added."""
        # RocksDB delays all writes if too many table files pile up.
        if self._count >= FILE_KEYS_MIN and self._group.store.engine.has_few_files():
            await self._write_file()
        else:
            await self._write_to_memtable()
        self._chunks = []
        self._count = 0
        self._size = 0

    async def _write_to_memtable(self) -> None:
        group = self._group
        engine = group.store.engine
        revision = group.current_revision + 1  # the revision that the delete will create
        for keys, first_sub in self._chunks:
            await engine.hold_merges()
            group.history.add_deletions(keys, revision, first_sub)
            await group.spill_if_large(self._budget)
            await self._budget.pause_if_spent()

    async def _write_file(self) -> None:
        group = self._group
        store = group.store
        await store.engine.hold_merges()
        # Ingesting the file makes its rows durable at once. Flush all earlier rows first, so that a crash cannot keep
        # the file and lose them.
        await group.spill(self._budget)
        with store.engine.table_file() as file:
            await asyncio.gather(store.engine.flush(), self._fill(file))
            await file.finish()
            store.engine.ingest(file)
        group.history.count_spilled(self._size)

    async def _fill(self, file: TableFile) -> None:
        """Add the rows in the sorted order that a table file needs: all events, and then all versions."""
        revision = self._group.current_revision + 1
        encoded_revision = varint(revision)
        for keys, first_sub in self._chunks:
            file.add(event_row_list(revision, first_sub, len(keys)), delete_events(keys, encoded_revision))
            await self._budget.pause_if_spent()
        for keys, first_sub in self._chunks:
            file.add(version_row_list(keys, revision, first_sub), [schema.TOMBSTONE] * len(keys))
            await self._budget.pause_if_spent()
