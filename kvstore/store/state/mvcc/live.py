"""The size that the quota counts, known at any moment without reading rows.

The quota counts what clients can still read: the keys as they were at the compact revision, and every change since.
So every write updates two sums of bytes, `keys` and `written`, and a compaction saves them as the new base:

                              keys   written   base_keys   base_written   total
    put a value of 100 bytes   100       100           0              0     100
    overwrite it               100       200           0              0     200
    compact                    100       200         100            200     100

Compacting to a past revision needs the sums as of that revision. So the store saves a copy of them, a *size mark*, for
every 64 KiB written. The compaction uses the last mark at or before its revision.

The sums depend slightly on how log entries were batched, so they may differ between members. Applying an entry
therefore never bases a decision on them.
"""

from struct import Struct
from typing import Final, NamedTuple

from rocksdict import WriteBatch

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine import Engine
from kvstore.store.state.mvcc.scans import Scan

KEY_BYTES: Final = 64  # added to the size of each live KeyValue, for the keys of its rows
LEASE_BYTES: Final = 64
MARK_BYTES: Final = 64 << 10
_CHUNK: Final = 1024

_LIVE: Final = Struct(">qqqq")
_MARK: Final = Struct(">qq")


class SizeMark(NamedTuple):
    """`LiveBytes.keys` and `LiveBytes.written` as of some revision."""

    key_bytes: int
    written_bytes: int


NO_MARK: Final = SizeMark(key_bytes=0, written_bytes=-1)  # stands for a missing mark


class LiveBytes(NamedTuple):
    """The store's sizes, all in bytes."""

    keys: int = 0  # the size of the live keys and the leases
    written: int = 0  # the size of all rows written since the store was created
    base_keys: int = 0  # `keys` and `written` at the compact revision, or shortly before it
    base_written: int = 0

    @property
    def total(self) -> int:
        return self.base_keys + self.written - self.base_written

    def compacted(self, mark: SizeMark) -> LiveBytes:
        """Return the sizes after a compaction to the revision of `mark`. The base never moves back."""
        if mark == NO_MARK or mark.written_bytes < self.base_written:
            return self
        return self._replace(base_keys=mark.key_bytes, base_written=mark.written_bytes)

    def put(self, batch: WriteBatch, before: LiveBytes, revision: int) -> None:
        """Add these sizes to the batch that commits `revision`. Also store a size mark for every MARK_BYTES written."""
        batch.put(schema.META_LIVE, _LIVE.pack(*self))
        if self.written // MARK_BYTES > before.written // MARK_BYTES:
            put_mark(batch, revision, SizeMark(self.keys, self.written))


def rows_bytes(batch: WriteBatch) -> int:
    """Return the size of a batch. An empty batch counts as 0, even though it has a header."""
    size: int = batch.size_in_bytes()
    return 0 if batch.is_empty() else size


def load_live(engine: Engine) -> LiveBytes:
    row = engine.get(schema.META_LIVE)
    if row is not None:
        return LiveBytes(*_LIVE.unpack(row))

    # The store was written by a release without a quota, so add up the sizes. The next commit stores them.
    keys_bytes = 0
    scan = engine.scan(*schema.latest_rows(b"", None))
    while rows := scan.rows(_CHUNK):
        keys_bytes += sum([len(kv) + KEY_BYTES for _, kv in rows])
    return LiveBytes(keys=keys_bytes, base_keys=keys_bytes)


def put_mark(batch: WriteBatch, revision: int, mark: SizeMark) -> None:
    batch.put(schema.live_mark_row(revision), _MARK.pack(mark.key_bytes, mark.written_bytes))


def delete_marks(batch: WriteBatch, engine: Engine, revision: int) -> None:
    """Delete old size marks, keeping the newest one at or before `revision` and all later ones."""
    # Marks sort newest first. So the scan finds the one to keep, if there is any, and all rows after it are older.
    kept_row = engine.scan(schema.live_mark_row(revision), schema.LIVE_MARKS_END).first()
    if kept_row is not None:
        batch.delete_range(kept_row + b"\0", schema.LIVE_MARKS_END)


def mark_at(scan: Scan) -> SizeMark:
    """Return the mark at the scan's position, or NO_MARK.

    A scan from `live_mark_row(revision)` gives the last mark at or before that revision.
    """
    rows = scan.rows(1)
    if not rows:
        return NO_MARK
    _, encoded = rows[0]
    return SizeMark(*_MARK.unpack(encoded))
