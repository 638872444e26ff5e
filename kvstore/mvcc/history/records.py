"""Who made a revision and when, and which revision was the newest at a given time.

Each log entry that changes keys has a record: the entry's time, and an origin (member, user and request) for each of
its revisions. The record is stored under the entry's last revision. So the record of a revision is the first one at or
after it, and a scan in either direction reads each record once.

If the cluster was restored from a snapshot file, one record without origins covers everything in that file. The authors
and times of these revisions are unknown, and only the changes that the file had kept are available.

All times here are cluster times (time_corrections.py). A query about pruned history is refused.
"""

from bisect import bisect_right
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final, final

from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.time_corrections import date_of, read_corrections, read_offset
from kvstore.mvcc.store import EngineReader, MvccStore
from kvstore.pb.command_pb2 import EntryRecord, Origin

_NO_ORIGIN: Final = Origin()
_PRUNED: Final = "the limit of a topic or the retention policy has pruned the history of some of these keys"


@final
class Records:
    def __init__(self, reader: EngineReader) -> None:
        self.reader = reader
        self._corrections = read_corrections(reader)
        self._first = 0  # `_record` covers the revisions from `_first` to `_last`
        self._last = -1
        self._record = EntryRecord()
        self._origins: Sequence[Origin] = ()

    def of(self, revision: int) -> tuple[EntryRecord, Origin]:
        """Return the record and the origin of an existing revision."""
        if not self._first <= revision <= self._last:
            rows = self.reader.scan(schema.record_row(revision), b"s").rows(1)
            assert rows, f"no record for revision {revision}"
            self._last = schema.unpack_u64(rows[0][0][1:])
            self._record = EntryRecord.FromString(rows[0][1])
            if self._corrections and self._record.time:
                self._record.time = date_of(self._corrections, self._last, self._record.time)
            self._origins = self._record.origins
            self._first = self._origins[0].revision if self._origins else 0
        # Origins are in the order of their revisions, and usually each revision has one.
        origins, at = self._origins, revision - self._first
        if 0 <= at < len(origins) and (origin := origins[at]).revision == revision:
            return self._record, origin
        return self._record, next((one for one in origins if one.revision == revision), _NO_ORIGIN)


def time_of(reader: EngineReader, revision: int) -> int:
    """Return when a revision was made, or 0 if that is unknown or the revision does not exist yet."""
    return Records(reader).of(revision)[0].time if 1 < revision <= reader.current_revision else 0


def last_time(store: MvccStore) -> int:
    """Return the cluster time of the last entry."""
    return store.last_entry_time - read_offset(store)


def first_known(reader: EngineReader) -> int:
    """Return the revision from which the history is complete. It is 1 unless the store was restored or pruned."""
    rows = reader.scan(schema.record_row(reader.first_revision), b"s").rows(1)
    if not rows or EntryRecord.FromString(rows[0][1]).origins:
        return max(reader.first_revision, 1)
    return schema.unpack_u64(rows[0][0][1:])


def is_complete_after(reader: EngineReader, revision: int, keys: tuple[bytes, bytes | None]) -> bool:
    """Whether the history has every change to the keys [low, high) after `revision`.

    Returns False if a restore skipped `revision`, because a client that saw it may have seen lost changes.
    """
    if revision + 1 < reader.pruned.highest(*keys):
        return False
    return any(origin.member for origin in Records(reader).of(revision)[0].origins)


def revision_at(store: MvccStore, time: int) -> int:
    """The newest revision that was made at or before this time; 1, the empty store, if there is none.

    Raises KvError if that revision is pruned, or predates the snapshot file that the cluster was restored from.
    """
    found = newest_at(store, time)
    if found == first_known(store) > 1 and time < (time_of(store, found) or last_time(store)):
        if found == store.first_revision:
            raise pruned_error(store, _moment(time))
        raise _before_file(found, "the times of its changes are unknown")
    return found


def revision_since(store: MvccStore, time: int) -> int:
    """The first revision that was made at or after this time. It may be one that does not exist yet.

    Raises KvError if it may have been pruned.
    """
    found = newest_at(store, time - 1)
    if found == store.first_revision > 0 and time <= time_of(store, found):
        raise pruned_error(store, _moment(time))
    return found + 1


def newest_at(store: MvccStore, time: int) -> int:
    low, high = first_known(store), store.current_revision
    if time >= last_time(store):
        return high
    return low + bisect_right(range(low + 1, high + 1), time, key=lambda revision: time_of(store, revision))


def check_known(reader: EngineReader, revision: int, keys: tuple[bytes, bytes | None] | None = None) -> None:
    """Raise KvError if the state at this revision is not available. Revision 1 is always the empty store.

    keys: a range [low, high) that must be available in full. Without it, one available key is enough.
    """
    if revision <= 1:
        return
    begin = reader.first_revision if keys is None else reader.horizon.highest(*keys)
    if revision < begin:
        raise pruned_error(reader, f"revision {revision}", begin)
    first = first_known(reader)
    if revision < min(first, reader.compact_revision):
        raise _before_file(first, f"revision {revision} is older")


def pruned_warning(reader: EngineReader, revision: int, parts: Sequence[tuple[bytes, bytes | None]]) -> str:
    """Return a warning if some keys of these ranges are pruned at `revision`, or "". 0 and 1 mean what is left."""
    first = max([reader.pruned.highest(*part) for part in parts], default=0)
    return f"changes before revision {first} may be missing: {_PRUNED}" if 1 < revision < first else ""


def skipped_warning(reader: EngineReader, seen: int) -> str:
    """Return a warning if a client resumes after the revision `seen`, which a restore has skipped, or ""."""
    if not max(reader.first_revision, 2) <= seen < reader.compact_revision:  # a restore compacts what it skips
        return ""
    rows = reader.scan(schema.record_row(seen), b"s").rows(1)
    if not rows or any(origin.member for origin in EntryRecord.FromString(rows[0][1]).origins):
        return ""
    last = schema.unpack_u64(rows[0][0][1:])
    if last == seen or reader.scan(schema.event_from(seen), schema.event_from(last + 1)).rows(1):
        return ""
    return f"a restore has skipped revision {seen}, so changes that you have seen may be lost; read the keys again"


def snapshot_warning(store: MvccStore, revision: int, time: int, user: str = "") -> str:
    """Return a warning if a start time or a filter by user leaves out the changes of a snapshot file, or "".

    revision, time: the requested start, each 0 if it is not given.
    """
    if not (time or user) or (last := first_known(store)) < max(revision, 2) or time_of(store, last):
        return ""
    if 0 < (time_of(store, last + 1) or last_time(store)) < time:
        return ""
    return (
        f"changes up to revision {last} are left out, because they come from a snapshot file, which has no times "
        "or users; select them by revision alone"
    )


def pruned_error(reader: EngineReader, what: str, first: int = 0) -> KvError:
    """Return the error for pruned history. Pass `first` if these keys' history begins later than the store's."""
    first = max(first, reader.first_revision)
    whose = "the history" if first == reader.first_revision else "the history of some of these keys"
    made = _moment(time_of(reader, first) + 999_999_999)  # round up, so that a query for the time shown succeeds
    return KvError(Code.OUT_OF_RANGE, f"{whose} begins at revision {first}, made {made}: {what} has been pruned")


def _moment(time: int) -> str:
    return f"{datetime.fromtimestamp(time // 10**9, UTC):%Y-%m-%d %H:%M:%S} UTC" if time else "at an unknown time"


def _before_file(first: int, what: str) -> KvError:
    return KvError(Code.OUT_OF_RANGE, f"the history begins with a snapshot file, at revision {first}: {what}")
