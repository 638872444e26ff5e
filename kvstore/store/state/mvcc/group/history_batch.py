"""HistoryBatch: the uncommitted rows of the history.

Each change has a row of `events`, and a row of `versions` that indexes it by key. A change is identified by its
revision and its `sub`, its position within that revision.

Readers ignore these rows until their revision is committed. So they can be *spilled*: written early, to save memory.
"""

from typing import Final, final

from rocksdict import WriteBatch

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import delete_events
from kvstore.store.state.mvcc.live import rows_bytes
from kvstore.store.state.mvcc.store import MvccStore
from raft.varint import varint

_SINGLE_BYTES: Final = [bytes((number,)) for number in range(256)]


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


def event_row_list(revision: int, first_sub: int, count: int) -> list[bytes]:
    """Return `schema.event_row` for each of `count` changes."""
    return _with_subs(schema.event_from(revision), first_sub, count)


def version_row_list(keys: list[bytes], revision: int, first_sub: int) -> list[bytes]:
    """Return `schema.version_key` for a change of each key. In these rows, the revision and the sub are inverted."""
    if 0 in b"".join(keys):
        keys = [schema.escape_zeros(key) for key in keys]
    head = schema.KEY_END + schema.pack_u64(schema.REVISION_MAX - revision)
    last_sub = first_sub + len(keys) - 1
    # Inverted subs descend. So encode them in ascending order from that of the last change, and then reverse them.
    tails = _with_subs(head, schema.SUB_MAX - last_sub, len(keys))
    return [schema.VERSION + key + tail for key, tail in zip(keys, reversed(tails), strict=True)]


def _with_subs(head: bytes, first_sub: int, count: int) -> list[bytes]:
    """Return `head` + sub for `count` consecutive subs, faster than one by one, for the sake of big deletes.

    A sub has four bytes. Up to 256 consecutive subs differ only in the last, so all before it is encoded once for them.
    For example, the subs 254 to 257 take two rounds: 00 00 00 with fe and ff, and then 00 00 01 with 00 and 01.
    """
    rows: list[bytes] = []
    while len(rows) < count:
        next_sub = first_sub + len(rows)
        missing = count - len(rows)
        upper_bytes, lowest_byte = divmod(next_sub, 256)
        shared_start = head + upper_bytes.to_bytes(3, "big")
        last_bytes = _SINGLE_BYTES[lowest_byte : lowest_byte + missing]  # stops at ff
        rows += [shared_start + last_byte for last_byte in last_bytes]
    return rows
