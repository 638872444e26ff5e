"""Writes the history of TTLs: who has set which TTL on which version of a key.

A TtlRecord is stored under the revision and the key of a change, and is pruned with that change. For example:

    revision 5 puts a key with a TTL of 60 s    add_put       the record of revision 5 says 60 s
    its TTL is changed to 10 s                  add_change    that record gets a TtlChange; there is no new revision
    revision 9 deletes the expired key          add_expiry    the record of revision 9 says expired after 10 s

A `stored_ttl` is the encoded pair of a live key's deadline and its mod revision.
"""

from typing import final

from rocksdict import WriteBatch

from kvstore.pb.history_pb2 import TtlChange, TtlRecord
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.ttls import CHANGES_MAX


@final
class TtlRecordWriter:
    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self.rows: dict[bytes, bytes] = {}  # the uncommitted records
        self.added_bytes = 0  # what they add to the size that the quota counts

    def _get(self, row: bytes) -> TtlRecord:
        """Return the uncommitted record, or else the stored one, or else an empty one."""
        return TtlRecord.FromString(self.rows.get(row) or self._store.engine.get(row) or b"")

    def _put(self, row: bytes, record: TtlRecord) -> None:
        self._store.uses_ttl_records = True
        self.rows[row] = record.SerializeToString()

    def current(self, key: bytes, stored_ttl: bytes) -> tuple[int, str]:
        """Return the duration in milliseconds of a live key's TTL, and the user who set it."""
        _, revision = schema.unpack_pair(stored_ttl)
        return _newest_ttl_and_user(self._get(schema.ttl_record_row(revision, key)))

    def add_put(self, key: bytes, revision: int, ttl_ms: int, user: str) -> None:
        row = schema.ttl_record_row(revision, key)
        self._put(row, TtlRecord(ttl_ms=ttl_ms, user=user))
        self.added_bytes += len(row) + len(self.rows[row])

    def add_change(self, key: bytes, revision: int, change: TtlChange, *, marks_gap: bool) -> None:
        """Record a change of the TTL of a live key, whose mod revision is `revision`. A renewal is not recorded.

        A full record drops a change to make room. `marks_gap` says whether to flag the change after the dropped one,
        which older feature levels do not.
        """
        row = schema.ttl_record_row(revision, key)
        record = self._get(row)
        removes_ttl = change.ttl_ms == 0
        is_renewal = not removes_ttl and _newest_ttl_and_user(record) == (change.ttl_ms, change.user)
        if is_renewal:
            return

        if len(record.changes) == CHANGES_MAX:
            # The first change always stays, so drop the second. Its successor then takes the position 1.
            del record.changes[1]
            record.changes[1].follows_gap = marks_gap
        else:
            self.added_bytes += change.ByteSize()
            if not record.ByteSize():  # the row is new
                self.added_bytes += len(row)
        record.changes.append(change)
        self._put(row, record)

    def add_expiry(self, batch: WriteBatch, key: bytes, revision: int, stored_ttl: bytes) -> None:
        """Record the deletion of an expired key. This record never changes, so it goes straight into `batch`."""
        ttl_ms, user = self.current(key, stored_ttl)
        record = TtlRecord(expired=True, ttl_ms=ttl_ms, user=user)
        self._store.uses_ttl_records = True
        batch.put(schema.ttl_record_row(revision, key), record.SerializeToString())


def _newest_ttl_and_user(record: TtlRecord) -> tuple[int, str]:
    """Return the TTL in milliseconds and the user of the newest change, or those of the put if there is no change."""
    last: TtlChange | TtlRecord = record.changes[-1] if record.changes else record
    return last.ttl_ms, last.user
