"""Who made a revision and when, and which revision was the newest at a time.

A record covers all revisions of its log entry and is stored under the last of them. So the record of a revision is the
first one at or after it, and a walk in either direction reads each record once.

If the cluster began with a snapshot file, one record without origins covers everything that the file had. Of these
revisions nobody knows who made them and when, and of those before the newest one only what the file had kept.

All times here are cluster times (time_corrections.py).

What history has forgotten is in none of the answers. A question about it is refused.
"""

from datetime import UTC, datetime
from typing import Final, final

from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.time_corrections import date_of, read_corrections, read_offset
from kvstore.mvcc.store import EngineReader, MvccStore
from kvstore.pb.command_pb2 import EntryRecord, Origin

_NO_ORIGIN: Final = Origin()


@final
class Records:
    def __init__(self, reader: EngineReader) -> None:
        self._reader = reader
        self._corrections = read_corrections(reader)
        self._first = 0  # the revisions that `_record` covers
        self._last = -1
        self._record = EntryRecord()
        self._origins: dict[int, Origin] = {}

    def of(self, revision: int) -> tuple[EntryRecord, Origin]:
        """revision: one that exists."""
        if not self._first <= revision <= self._last:
            rows = self._reader.scan(schema.record_row(revision), b"s").rows(1)
            assert rows, f"no record for revision {revision}"
            self._last = schema.unpack_u64(rows[0][0][1:])
            self._record = EntryRecord.FromString(rows[0][1])
            if self._corrections and self._record.time:
                self._record.time = date_of(self._corrections, self._last, self._record.time)
            self._origins = {origin.revision: origin for origin in self._record.origins}
            self._first = min(self._origins, default=0)
        return self._record, self._origins.get(revision, _NO_ORIGIN)


def time_of(reader: EngineReader, revision: int) -> int:
    """When it was made; 0: nobody knows, or not yet."""
    return Records(reader).of(revision)[0].time if 1 < revision <= reader.current_revision else 0


def last_time(store: MvccStore) -> int:
    """Return the cluster time of the last entry."""
    return store.last_entry_time - read_offset(store)


def first_known(reader: EngineReader) -> int:
    """From this revision on, the history has every change. It is 1 if there was no snapshot file and nothing is
    forgotten."""
    rows = reader.scan(schema.record_row(reader.first_revision), b"s").rows(1)
    if not rows or EntryRecord.FromString(rows[0][1]).origins:
        return max(reader.first_revision, 1)
    return schema.unpack_u64(rows[0][0][1:])


def revision_at(store: MvccStore, time: int) -> int:
    """The newest revision that was made at or before this time; 1, the empty store, if there is none.

    Raises KvError if it is forgotten, or if only a snapshot file could tell.
    """
    found = newest_at(store, time)
    if found == first_known(store) > 1 and time < (time_of(store, found) or last_time(store)):
        if found == store.first_revision:
            raise forgotten(store, _moment(time))
        raise _before_file(found, "when its changes were made is not known")
    return found


def revision_since(store: MvccStore, time: int) -> int:
    """The first revision that was made at or after this time. It may be one that does not exist yet.

    Raises KvError if it may be forgotten.
    """
    found = newest_at(store, time - 1)
    if found == store.first_revision > 0 and time <= time_of(store, found):
        raise forgotten(store, _moment(time))
    return found + 1


def newest_at(store: MvccStore, time: int) -> int:
    low, high = first_known(store), store.current_revision
    if time >= last_time(store):
        return high
    while low < high:
        middle = (low + high + 1) // 2
        if time_of(store, middle) <= time:
            low = middle
        else:
            high = middle - 1
    return low


def check_known(reader: EngineReader, revision: int, keys: tuple[bytes, bytes | None] | None = None) -> None:
    """Raises KvError if the state at this revision cannot be told. Revision 1 always is the empty store.

    keys: [low, high), which must all be known; without it, some key must be.
    """
    if revision <= 1:
        return
    begin = reader.first_revision if keys is None else reader.horizon.highest(*keys)
    if revision < begin:
        raise forgotten(reader, f"revision {revision}", begin)
    first = first_known(reader)
    if revision < min(first, reader.compact_revision):
        raise _before_file(first, f"revision {revision} is older")


def forgotten(reader: EngineReader, what: str, first: int = 0) -> KvError:
    """first: where the history of the keys in question begins, if that is later than of others."""
    first = max(first, reader.first_revision)
    whose = "the history" if first == reader.first_revision else "the history of some of these keys"
    made = _moment(time_of(reader, first) + 999_999_999)  # so that it is known from the second that is shown
    return KvError(Code.OUT_OF_RANGE, f"{whose} begins at revision {first}, made {made}: {what} is forgotten")


def _moment(time: int) -> str:
    return f"{datetime.fromtimestamp(time // 10**9, UTC):%Y-%m-%d %H:%M:%S} UTC" if time else "nobody knows when"


def _before_file(first: int, what: str) -> KvError:
    return KvError(Code.OUT_OF_RANGE, f"the history begins with a snapshot file, at revision {first}: {what}")
