"""Who made a revision and when.

Each log entry that changes keys has a record: the entry's time, and an origin (member, user and request) for each of
its revisions. The record is stored under the entry's last revision. So the record of a revision is the first one at or
after it, and a scan in either direction reads each record once.

If the cluster was restored from a snapshot file, one record without origins covers everything in that file. The authors
and times of these revisions are unknown, and only the changes that the file had kept are available.

All times here are *cluster times* in nanoseconds: the times of log entries, less any corrections of a clock that ran
ahead. A time of 0 means that it is unknown.
"""

from collections.abc import Sequence
from typing import Final, final

from kvstore.pb.command_pb2 import EntryRecord, Origin
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.history.time_corrections import date_of, read_corrections, read_offset
from kvstore.store.state.mvcc.meta_rows import REVISION_EMPTY
from kvstore.store.state.mvcc.store import EngineReader, MvccStore

UNKNOWN_TIME: Final = 0
_NO_ORIGIN: Final = Origin()
_RECORDS_END: Final = schema.after(schema.RECORD)


@final
class Records:
    """Looks up the records of revisions. It caches the last record, which neighbouring revisions often share."""

    def __init__(self, reader: EngineReader) -> None:
        self.reader = reader
        self._corrections = read_corrections(reader)
        # The cached `_record` covers the revisions from `_first_revision` to `_last_revision`. This range starts empty.
        self._first_revision = 0
        self._last_revision = -1
        self._record = EntryRecord()
        self._origins: Sequence[Origin] = ()

    def of(self, revision: int) -> tuple[EntryRecord, Origin]:
        """Return the record and the origin of an existing revision."""
        if not self._first_revision <= revision <= self._last_revision:
            self._load(revision)

        # Origins are in the order of their revisions, and usually each revision has one.
        position = revision - self._first_revision
        if 0 <= position < len(self._origins):
            origin = self._origins[position]
            if origin.revision == revision:
                return self._record, origin

        for origin in self._origins:
            if origin.revision == revision:
                return self._record, origin
        return self._record, _NO_ORIGIN

    def _load(self, revision: int) -> None:
        """Cache the record that covers `revision`, with its time converted to cluster time."""
        stored = read_record(self.reader, revision)
        assert stored is not None, f"no record for revision {revision}"
        self._last_revision, self._record = stored
        if self._corrections and self._record.time:
            self._record.time = date_of(self._corrections, self._last_revision, self._record.time)
        self._origins = self._record.origins
        # The record of a snapshot file has no origins, and covers all earlier revisions.
        self._first_revision = self._origins[0].revision if self._origins else 0


def read_record(reader: EngineReader, revision: int) -> tuple[int, EntryRecord] | None:
    """Return the last revision and the record of the entry that covers `revision`, or None if no entry does."""
    rows = reader.scan(schema.record_row(revision), _RECORDS_END).rows(1)
    if not rows:
        return None
    row, value = rows[0]
    return schema.unpack_u64(row.removeprefix(schema.RECORD)), EntryRecord.FromString(value)


def is_from_snapshot_file(record: EntryRecord) -> bool:
    return not record.origins


def is_from_restore(record: EntryRecord) -> bool:
    """Whether any restore wrote the record, be it of a snapshot file or a backup. All other records name a member."""
    return not any(origin.member for origin in record.origins)


def time_of(reader: EngineReader, revision: int) -> int:
    """Return when a revision was made, or 0 if that is unknown or the revision does not exist yet."""
    if not REVISION_EMPTY < revision <= reader.current_revision:
        return UNKNOWN_TIME
    record, _ = Records(reader).of(revision)
    return record.time


def last_time(store: MvccStore) -> int:
    """Return the cluster time of the last entry."""
    return store.last_entry_time - read_offset(store)


def time_or_last_time(store: MvccStore, revision: int) -> int:
    """Return a revision's time. If it is from a snapshot file or does not exist yet, return the last entry's time."""
    time = time_of(store, revision)
    return last_time(store) if time == UNKNOWN_TIME else time
