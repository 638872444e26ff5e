"""HistoryBatch: the uncommitted rows of the history.

Each change has a row of `events`, and a row of `versions` that indexes it by key. A change is identified by its
revision and its `sub`, its position within that revision.

Readers ignore these rows until their revision is committed. So they can be *spilled*: written early, to save memory.
"""

from typing import final

from rocksdict import WriteBatch

from kvstore.mvcc import schema
from kvstore.mvcc.encoding import delete_events
from kvstore.mvcc.group.bulk_rows import event_row_list, version_row_list
from kvstore.mvcc.live import rows_bytes
from kvstore.mvcc.store import MvccStore
from raft.varint import varint


@final
class HistoryBatch:
    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self.batch = store.engine.batch()
        # The rows of `versions` for puts. They wait here because RocksDB inserts rows of one kind faster in a run.
        self.buffered_versions: list[bytes] = []
        self.put_count = 0  # how many rows have left that buffer
        self.spilled_bytes = 0

    def add_deletions(self, keys: list[bytes], revision: int, first_sub: int) -> list[bytes]:
        """Add the rows of consecutive deletions, and return their events."""
        batch = self.batch
        events = delete_events(keys, varint(revision))
        for row in version_row_list(keys, revision, first_sub):
            batch[row] = schema.TOMBSTONE
        for row, event in zip(event_row_list(revision, first_sub, len(keys)), events, strict=True):
            batch[row] = event
        return events

    def drain_buffer(self) -> WriteBatch:
        """Move `buffered_versions` into the batch, and return the batch, which then has all unspilled rows."""
        put = self.batch.put
        for row in self.buffered_versions:
            put(row, schema.PUT)
        self.put_count += len(self.buffered_versions)
        self.buffered_versions = []
        return self.batch

    def spill(self) -> None:
        batch = self.drain_buffer()
        self.spilled_bytes += rows_bytes(batch)
        self._store.write(batch)
        self.batch = self._store.engine.batch()

    def count_spilled(self, size: int) -> None:
        """Count rows that the caller has written to the engine directly."""
        self._store.writes += 1
        self.spilled_bytes += size
