"""The keys of a range at a past revision.

There are two ways to read them. A scan of `versions` visits each key that the range has ever had. Rewinding reads the
live keys, and undoes the changes since the revision, for which it must read all events since. A read scans `versions`,
and spends as much on these events as it has wasted there. Once it has read them all, it rewinds the rest of its range.
"""

from bisect import bisect_left
from typing import Final, final

from kvstore.common.key_ranges import contains
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.mvcc.events import kv_at, stored_kv
from kvstore.mvcc.reads.sources import Latest, Source
from kvstore.mvcc.reads.versions import Version, Versions
from kvstore.mvcc.scans import CHUNK_BYTES, SEEK_COST, Scan, cost_of
from kvstore.mvcc.store import Reader, ReadView
from kvstore.pb.kv_pb2 import KeyValue

HEAD_START: Final = 64  # events that are read before any row of `versions`
CHANGED_BYTES_MAX: Final = 2 << 20  # if the changed keys of a range need more memory, it is rewound in parts
_KEY_OVERHEAD_BYTES: Final = 128
_EVENTS_MAX: Final = 256  # in one step
_RESTORED_MAX: Final = 8  # past values in one step; each may come from the disk
_SEEK_ROWS: Final = 32  # extra rows that the meter is charged for each step through `versions`


def source_of(reader: Reader, low: bytes, high: bytes | None, revision: int, may_rewind: bool = True) -> Source:
    """The keys of [low, high) at `revision`, which must be readable; 0 is the newest."""
    if revision <= 0 or revision == reader.latest_revision:
        return Latest(reader, low, high)
    is_single_key = high == low + b"\0"
    if is_single_key or not may_rewind:
        return _Versioned(reader, low, high, revision)
    # Within a write, or among the stale rows of a revoke, counting the live keys would read all their values.
    if isinstance(reader, ReadView) and not reader.may_hide(low, high):
        return _AtRevision(reader, low, high, revision)
    return _Versioned(reader, low, high, revision)


@final
class _Changes:
    """The keys of a range that have changed since a revision."""

    def __init__(self, reader: Reader, low: bytes, high: bytes | None, revision: int) -> None:
        self._low = low
        self.high = high  # it is lowered to limit the memory
        self._scan = reader.scan(schema.event_from(revision + 1), schema.event_from(reader.latest_revision + 1))
        self.revision = revision
        self.before: set[bytes] = set()  # the changed keys that existed at the revision
        self.now: set[bytes] = set()  # the changed keys that are live
        self.size = 0  # the approximate memory of both sets
        self.cost = 0  # the cost of the events that were read (scans.py)

    def read(self, count: int) -> bool:
        """Read the next events, and return whether they were the last."""
        rows = self._scan.rows(count)
        self.cost += cost_of(rows)
        for _, event in rows:
            key = event_key(event)
            if contains(self._low, self.high, key):
                self._add(key, event)
        if self.size > CHANGED_BYTES_MAX:
            self._drop_upper_half()
        return self._scan.done

    def _drop_upper_half(self) -> None:
        keys = sorted(self.before | self.now)
        del keys[(len(keys) + 1) // 2 :]
        self.high = keys[-1] + b"\0"
        self.before.intersection_update(keys)
        self.now.intersection_update(keys)
        self.size = sum(map(len, keys)) + len(keys) * _KEY_OVERHEAD_BYTES

    def _add(self, key: bytes, event: bytes) -> None:
        is_first_change = key not in self.before and key not in self.now
        if is_first_change:
            self.size += len(key) + _KEY_OVERHEAD_BYTES
            if is_delete(event) or KeyValue.FromString(event_kv(event)).create_revision <= self.revision:
                self.before.add(key)

        if not is_delete(event):
            self.now.add(key)
            return
        self.now.discard(key)
        if key not in self.before:
            self.size -= len(key) + _KEY_OVERHEAD_BYTES


@final
class _Rewound(Source):
    """The live keys, with the changes since a revision undone."""

    def __init__(self, reader: Reader, latest: Scan, low: bytes, changes: _Changes) -> None:
        self._reader = reader
        self._low = low  # the keys before this one have been merged into `_ahead`
        self._high = changes.high
        self._changes = changes
        self._scan = latest
        self._scan.narrow(*schema.latest_rows(low, changes.high))
        self._changed = sorted([key for key in changes.before | changes.now if key >= low])
        self._ahead: list[bytes] = []  # the next KeyValues; b"" stands for that of the next key in `_restored`
        self._restored: list[bytes] = []
        self._is_counting = False

    def _merge(self, count: int) -> None:
        """Read the next live keys, and undo the changes among them. Past values may be large, so they wait."""
        rows = self._scan.rows(count)
        if rows:
            last_row, _ = rows[-1]
            self._low = last_row[1:] + b"\0"

        due = len(self._changed) if self._scan.done else bisect_left(self._changed, self._low)
        for key in self._changed[:due]:
            row = schema.LATEST + key
            at = bisect_left(rows, (row, b""))
            is_live = at < len(rows) and rows[at][0] == row
            if is_live:
                del rows[at]
                self.passed_over += 1
            if key in self._changes.before:
                rows.insert(at, (row, b""))
                self._restored.append(key)
        del self._changed[:due]
        self._ahead = [kv for _, kv in rows]

    def kvs(self, count: int) -> list[bytes]:
        assert not self._is_counting, "keys are counted last"
        self.passed_over = 0
        if not self._ahead:
            self._merge(count)
        kvs = self._ahead[:count]
        if self._restored:
            self._restore(kvs)
        del self._ahead[: len(kvs)]
        self.ended = self._scan.done and not self._ahead
        return list(filter(None, kvs))  # a topic's limits may have pruned a past value

    def _restore(self, kvs: list[bytes]) -> None:
        """Fill in the past values, and cut the list where they become too many for one step."""
        size = 0
        gaps = [at for at, kv in enumerate(kvs) if not kv]
        for restored, at in enumerate(gaps):
            if size >= CHUNK_BYTES or restored == _RESTORED_MAX:
                del kvs[at:]
                break
            kvs[at] = kv_at(self._reader, self._restored.pop(0), self._changes.revision) or b""
            size += len(kvs[at])

    def count(self, count: int) -> int:
        self.passed_over = 0
        live = None if self._is_counting else self._reader.count_latest(self._low, self._high)
        self._is_counting = True
        if live is None:
            live = len(self._scan.keys(count))
            if not self._scan.done:
                return live

        # The last step corrects the count for the changes that were not merged.
        self.ended = True
        changed_now = len(self._changes.now.intersection(self._changed))
        changed_before = len(self._changes.before.intersection(self._changed))
        return live - changed_now + changed_before + len(self._ahead)


@final
class _Versioned(Source):
    """The keys at a revision, from `versions`."""

    def __init__(self, reader: Reader, low: bytes, high: bytes | None, revision: int) -> None:
        self._reader = reader
        self._versions = Versions(reader, low, high, revision, revision)
        self._live: list[Version] = []  # versions that were found but not yet returned
        self._returned = 0
        self.reads_versions = True
        self.low = low  # the keys before this one have been returned or counted

    @property
    def wasted(self) -> int:
        """The cost of the scan beyond a seek for each key that it has returned."""
        return max(self._versions.cost - SEEK_COST * self._returned, 0)

    def _fill(self) -> None:
        self.passed_over = 0
        if not self._live:
            versions = self._versions.next()
            self._live = [version for version in versions if not version.is_deletion]
            self.passed_over = len(versions) + _SEEK_ROWS

    def _pass(self, count: int) -> None:
        if count:
            self.low = schema.version_user_key(self._live[count - 1].prefix) + b"\0"
        del self._live[:count]
        self.ended = not self._live and self._versions.done

    def kvs(self, count: int) -> list[bytes]:
        self._fill()
        kvs: list[bytes] = []
        size = 0
        for version in self._live[:count]:
            if size >= CHUNK_BYTES:
                break
            kvs.append(stored_kv(self._reader, version.revision, version.sub))
            size += len(kvs[-1])
        self._returned += len(kvs)
        self._pass(len(kvs))
        return kvs

    def count(self, count: int) -> int:
        self._fill()
        passed = len(self._live)
        self._pass(passed)
        return passed


@final
class _AtRevision(Source):
    """The keys at a revision. They come from `versions` until all changes since are read, and are then rewound."""

    def __init__(self, reader: Reader, low: bytes, high: bytes | None, revision: int) -> None:
        self._reader = reader
        self._high = high
        self._revision = revision
        self._begin(low)

    def _begin(self, low: bytes) -> None:
        # Open all scans now. After the next write, a view has only an iterator without bounds.
        self._latest = self._reader.scan(*schema.latest_rows(low, self._high))
        self._changes = _Changes(self._reader, low, self._high, self._revision)
        self._versioned = _Versioned(self._reader, low, self._high, self._revision)
        self._source: Source = self._versioned
        self.reads_versions = True
        self._read_changes()

    def _read_changes(self) -> bool:
        """Read some changes if it is their turn, and return whether it was."""
        if not self.reads_versions:
            return False

        changes = self._changes
        allowed = HEAD_START + self._versioned.wasted
        least_cost = self._reader.latest_revision - changes.revision
        if allowed <= max(changes.cost, least_cost):
            return False

        if changes.read(min(allowed - changes.cost, _EVENTS_MAX)):
            self._source = _Rewound(self._reader, self._latest, self._versioned.low, changes)
            self.reads_versions = False
        self.passed_over = 0
        return True

    def kvs(self, count: int) -> list[bytes]:
        if self._read_changes():
            return []
        kvs = self._source.kvs(count)
        self._note_step()
        return kvs

    def count(self, count: int) -> int:
        if self._read_changes():
            return 0
        passed = self._source.count(count)
        self._note_step()
        return passed

    def _note_step(self) -> None:
        """Take over the result of the source's last step, and begin the next part of the range if this one is done."""
        self.passed_over = self._source.passed_over
        if not self._source.ended:
            return
        part_end = self._changes.high
        is_last_part = self.reads_versions or part_end == self._high
        if is_last_part or part_end is None:
            self.ended = True
        else:
            self._begin(max(part_end, self._versioned.low))
