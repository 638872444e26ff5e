"""The size that the quota counts, known at any moment without reading rows.

It is what clients can still read: the keys as they were at the compact revision, and every change since. Older history
does not count, and a value counts once although `latest` may hold it too.

    total  =  keys and leases as of the compact revision  +  rows of `versions` and `events`, and leases, written since

Every write updates two sums: the size of the live keys (`keys`), and the size of all rows ever written (`written`).
Compacting to revision C needs both sums as of C. For that, the store saves a copy of them, called a *size mark*, for
every 64 KiB written, as far back as the history goes. Unless C is the newest revision, the last mark at or before C is
used. Bytes written between that mark and C keep counting until the next compaction.

The marks also give the size of the retained history: what was written between F, its first revision, and C.

    m live            -> keys, written, and both as of the compact revision
    m live/ ~REVISION -> keys, written              a mark

These rows depend slightly on how entries were grouped, so they may differ between members. Apply therefore never bases
a decision on them.
"""

from struct import Struct
from typing import Final, NamedTuple

from rocksdict import WriteBatch

from kvstore.mvcc import schema
from kvstore.mvcc.engine import Engine
from kvstore.mvcc.scans import Scan

KEY_BYTES: Final = 64  # added to the size of each live KeyValue, for the keys of its rows
LEASE_BYTES: Final = 64
MARK_BYTES: Final = 64 << 10
# The sizes (`keys`, `written`) that stand for a missing mark. `LiveBytes.compacted` ignores them because of the -1.
NO_MARK: Final = (0, -1)
_CHUNK: Final = 1024

_LIVE: Final = Struct(">qqqq")
_MARK: Final = Struct(">qq")


class LiveBytes(NamedTuple):
    keys: int = 0  # the size of the live keys and the leases
    written: int = 0  # the size of all rows written since the store was created
    base_keys: int = 0  # `keys` and `written` at the compact revision, or shortly before it
    base_written: int = 0

    @property
    def total(self) -> int:
        return self.base_keys + self.written - self.base_written

    def compacted(self, mark: tuple[int, int]) -> "LiveBytes":
        """Return the sizes after a compaction. `mark` is (`keys`, `written`) as of the compact revision."""
        keys, written = mark
        if written < self.base_written:  # there is no mark, or it is older than the current base
            return self
        return self._replace(base_keys=keys, base_written=written)

    def put(self, batch: WriteBatch, before: "LiveBytes", revision: int) -> None:
        """Add these sizes to the batch that commits `revision`. Also store a size mark for every MARK_BYTES written."""
        batch.put(schema.META_LIVE, _LIVE.pack(*self))
        if self.written // MARK_BYTES > before.written // MARK_BYTES:
            put_mark(batch, revision, self.keys, self.written)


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


def put_mark(batch: WriteBatch, revision: int, keys: int, written: int) -> None:
    batch.put(schema.live_mark_row(revision), _MARK.pack(keys, written))


def delete_marks(batch: WriteBatch, engine: Engine, revision: int) -> None:
    """Delete old size marks, keeping the newest one at or before `revision` and all later ones."""
    # Marks sort newest first. So the scan finds the one to keep, if there is any, and all rows after it are older.
    for kept_row in engine.scan(schema.live_mark_row(revision), schema.LIVE_MARKS_END).keys(1):
        batch.delete_range(kept_row + b"\0", schema.LIVE_MARKS_END)


def mark_at(scan: Scan) -> tuple[int, int]:
    """Return the sizes (`keys`, `written`) last recorded at or before a revision, or NO_MARK.

    `scan` must start at that revision's `live_mark_row`.
    """
    rows = scan.rows(1)
    if not rows:
        return NO_MARK
    _, mark = rows[0]
    keys, written = _MARK.unpack(mark)
    return keys, written
