"""Who made a revision and when, and which revision was the newest at a given time.

Each log entry that changes keys has a record: the entry's time, and an origin (member, user and request) for each of
its revisions. The record is stored under the entry's last revision. So the record of a revision is the first one at or
after it, and a scan in either direction reads each record once.

If the cluster was restored from a snapshot file, one record without origins covers everything in that file. The authors
and times of these revisions are unknown, and only the changes that the file had kept are available.

All times here are *cluster times* in nanoseconds: the times of log entries, less any corrections of a clock that ran
ahead. A time of 0 means that it is unknown. A query about pruned history is refused.

Three revisions are easily confused:

    compact_revision   the oldest revision that etcd's API may read; the history usually goes back further
    first_revision     the oldest revision that the retention policy has not pruned, or 0 if nothing is pruned
    first_known()      first_revision, but at least 1; if the history begins with a snapshot file, that file's revision
"""

from bisect import bisect_right
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final, final

from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.time_corrections import date_of, read_corrections, read_offset
from kvstore.mvcc.store import REVISION_EMPTY, REVISION_FIRST_CHANGE, EngineReader, MvccStore
from kvstore.pb.command_pb2 import EntryRecord, Origin

_NO_ORIGIN: Final = Origin()
_UNKNOWN_TIME: Final = 0
_RECORDS_END: Final = schema.after(schema.RECORD)
_PRUNED_REASON: Final = "the limit of a topic or the retention policy has pruned the history of some of these keys"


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
        stored = _read_record(self.reader, revision)
        assert stored is not None, f"no record for revision {revision}"
        self._last_revision, self._record = stored
        if self._corrections and self._record.time:
            self._record.time = date_of(self._corrections, self._last_revision, self._record.time)
        self._origins = self._record.origins
        # The record of a snapshot file has no origins, and covers all earlier revisions.
        self._first_revision = self._origins[0].revision if self._origins else 0


def _read_record(reader: EngineReader, revision: int) -> tuple[int, EntryRecord] | None:
    """Return the last revision and the record of the entry that covers `revision`, or None if no entry does."""
    rows = reader.scan(schema.record_row(revision), _RECORDS_END).rows(1)
    if not rows:
        return None
    row, value = rows[0]
    return schema.unpack_u64(row.removeprefix(schema.RECORD)), EntryRecord.FromString(value)


def _is_from_restore(record: EntryRecord) -> bool:
    """Whether a restore wrote the record. Every other record names the members that received its requests."""
    return not any(origin.member for origin in record.origins)


def time_of(reader: EngineReader, revision: int) -> int:
    """Return when a revision was made, or 0 if that is unknown or the revision does not exist yet."""
    if not REVISION_EMPTY < revision <= reader.current_revision:
        return _UNKNOWN_TIME
    record, _ = Records(reader).of(revision)
    return record.time


def last_time(store: MvccStore) -> int:
    """Return the cluster time of the last entry."""
    return store.last_entry_time - read_offset(store)


def _time_or_last_time(store: MvccStore, revision: int) -> int:
    """Return a revision's time. If it is from a snapshot file or does not exist yet, return the last entry's time."""
    time = time_of(store, revision)
    return last_time(store) if time == _UNKNOWN_TIME else time


def first_known(reader: EngineReader) -> int:
    """Return the revision from which the history is complete. It is 1 unless the store was restored or pruned."""
    stored = _read_record(reader, reader.first_revision)
    if stored is not None:
        last_revision, record = stored
        if not record.origins:  # the record of a snapshot file
            return last_revision
    return max(reader.first_revision, REVISION_EMPTY)


def is_complete_after(reader: EngineReader, revision: int, keys: tuple[bytes, bytes | None]) -> bool:
    """Whether the history has every change to the keys [low, high) after `revision`.

    Returns False if a restore skipped `revision`, because a client that saw it may have seen lost changes.
    """
    if revision + 1 < reader.pruned.highest(*keys):
        return False
    record, _ = Records(reader).of(revision)
    return not _is_from_restore(record)


def revision_at(store: MvccStore, time: int) -> int:
    """The newest revision that was made at or before this time; 1, the empty store, if there is none.

    Raises KvError if that revision is pruned, or predates the snapshot file that the cluster was restored from.
    """
    revision = newest_at(store, time)
    if revision <= REVISION_EMPTY or revision != first_known(store):
        return revision

    # `newest_at` also returns the first known revision if `time` is before the history, so check for that.
    history_began = _time_or_last_time(store, revision)
    if time >= history_began:
        return revision
    if revision == store.first_revision:
        raise pruned_error(store, _shown_time(time))
    raise _snapshot_file_error(revision, "the times of its changes are unknown")


def revision_since(store: MvccStore, time: int) -> int:
    """The first revision that was made at or after this time. It may be one that does not exist yet.

    Raises KvError if it may have been pruned.
    """
    previous = newest_at(store, time - 1)
    is_oldest_retained = store.first_revision > 0 and previous == store.first_revision
    if is_oldest_retained and time <= time_of(store, previous):
        raise pruned_error(store, _shown_time(time))
    return previous + 1


def newest_at(store: MvccStore, time: int) -> int:
    """Like `revision_at`, but return the first known revision for a time before the history."""
    oldest = first_known(store)
    newest = store.current_revision
    if time >= last_time(store):
        return newest
    # Times ascend with revisions, so a binary search counts the later revisions that were made by `time`.
    return oldest + bisect_right(range(oldest + 1, newest + 1), time, key=lambda revision: time_of(store, revision))


def check_known(reader: EngineReader, revision: int, keys: tuple[bytes, bytes | None] | None = None) -> None:
    """Raise KvError if the state at this revision is not available. Revision 1 is always the empty store.

    keys: a range [low, high) that must be available in full. Without it, one available key is enough.
    """
    if revision <= REVISION_EMPTY:
        return
    oldest_retained = reader.first_revision if keys is None else reader.horizon.highest(*keys)
    if revision < oldest_retained:
        raise pruned_error(reader, f"revision {revision}", oldest_retained)
    complete_from = first_known(reader)
    # A snapshot file has the state at each revision from its compact revision on, but at no earlier one.
    if revision < min(complete_from, reader.compact_revision):
        raise _snapshot_file_error(complete_from, f"revision {revision} is older")


def pruned_warning(reader: EngineReader, revision: int, parts: Sequence[tuple[bytes, bytes | None]]) -> str:
    """Return a warning if some keys of these ranges are pruned at `revision`, or "".

    A read from revision 0 or 1 asks for whatever is retained, so it gets no warning.
    """
    first = max([reader.pruned.highest(*part) for part in parts], default=0)
    if REVISION_EMPTY < revision < first:
        return f"changes before revision {first} may be missing: {_PRUNED_REASON}"
    return ""


def skipped_warning(reader: EngineReader, seen: int) -> str:
    """Return a warning if a client resumes after the revision `seen`, which a restore has skipped, or "".

    For example, a backup ends at revision 100, and its restore raises the revision to 1100. The restore's record then
    covers the revisions in between, which have no events. A client that has seen revision 120 saw it in the old
    cluster, and the changes 101 to 120 are lost.
    """
    is_in_history = seen >= max(reader.first_revision, REVISION_FIRST_CHANGE)
    is_compacted = seen < reader.compact_revision  # a restore compacts the revisions that it skips
    if not is_in_history or not is_compacted:
        return ""
    stored = _read_record(reader, seen)
    if stored is None:
        return ""

    last_revision, record = stored
    if not _is_from_restore(record) or last_revision == seen:
        return ""
    restored_events = reader.scan(schema.event_from(seen), schema.event_from(last_revision + 1)).rows(1)
    if restored_events:
        return ""
    return f"a restore has skipped revision {seen}, so changes that you have seen may be lost; read the keys again"


def snapshot_warning(store: MvccStore, revision: int, time: int, user: str = "") -> str:
    """Return a warning if a start time or a filter by user leaves out the changes of a snapshot file, or "".

    revision, time: the requested start, each 0 if it is not given.
    """
    if not time and not user:
        return ""

    snapshot_end = first_known(store)
    if snapshot_end < max(revision, REVISION_FIRST_CHANGE):
        return ""  # the read begins after any snapshot file
    begins_with_snapshot_file = time_of(store, snapshot_end) == _UNKNOWN_TIME
    if not begins_with_snapshot_file:
        return ""

    first_time_after_file = _time_or_last_time(store, snapshot_end + 1)
    if 0 < first_time_after_file < time:
        return ""  # the requested start is after the snapshot file
    return (
        f"changes up to revision {snapshot_end} are left out, because they come from a snapshot file, which has no "
        "times or users; select them by revision alone"
    )


def pruned_error(reader: EngineReader, what: str, first: int = 0) -> KvError:
    """Return the error for pruned history. Pass `first` if these keys' history begins later than the store's."""
    first = max(first, reader.first_revision)
    subject = "the history" if first == reader.first_revision else "the history of some of these keys"
    made_at = _shown_time(time_of(reader, first) + 999_999_999)  # round up, so that a query for the time shown succeeds
    return KvError(Code.OUT_OF_RANGE, f"{subject} begins at revision {first}, made {made_at}: {what} has been pruned")


def _shown_time(time: int) -> str:
    if time == _UNKNOWN_TIME:
        return "at an unknown time"
    return f"{datetime.fromtimestamp(time // 10**9, UTC):%Y-%m-%d %H:%M:%S} UTC"


def _snapshot_file_error(first: int, what: str) -> KvError:
    return KvError(Code.OUT_OF_RANGE, f"the history begins with a snapshot file, at revision {first}: {what}")
