"""The keys of a range at a past revision.

There are two ways to read them, and it is not known in advance which is cheaper:

    _IndexSource       scans `versions`, the index from each key to its changes. It visits every key that ever existed.
    _RewindingSource   reads the live keys, and undoes the later changes. It needs all events since the revision.

For example, a queue has ten live keys and a million deleted ones. To read it as of five revisions ago, the index takes
over a million rows, and rewinding about fifteen. But to read ten rarely changed keys as of a million revisions ago, the
index is far cheaper.

So _AdaptiveSource begins with the index. Whatever that scan wastes on rows that it does not return, it also spends on
reading the events. Once it has all events, it switches to rewinding. Costs are counted in rows scanned.

Each source works in short steps: `kvs` returns the next KeyValues, and `count` skips keys and counts them. A step sets
`wasted_rows` to the number of rows that it read in vain, and sets `ended` if it is the last.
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
# The maximum number of events that one step reads.
_EVENTS_MAX: Final = 256
# The maximum number of past values that one step reads. It is low because each value may need a disk read.
_PAST_VALUES_MAX: Final = 8
_SEEK_ROWS: Final = 32  # extra rows that the meter is charged for each step through `versions`
_PLACEHOLDER: Final = b""  # takes the place of a past KeyValue that has not been read yet


def source_of(reader: Reader, low: bytes, high: bytes | None, revision: int, may_rewind: bool = True) -> Source:
    """The keys of [low, high) at `revision`, which must be readable; 0 is the newest."""
    if revision <= 0 or revision == reader.latest_revision:
        return Latest(reader, low, high)
    is_single_key = high == low + b"\0"
    if is_single_key or not may_rewind:
        return _IndexSource(reader, low, high, revision)
    # Within a write, or among the stale rows of a revoke, counting the live keys would read all their values.
    if isinstance(reader, ReadView) and not reader.may_hide(low, high):
        return _AdaptiveSource(reader, low, high, revision)
    return _IndexSource(reader, low, high, revision)


@final
class _ChangedKeys:
    """The keys of a range that have changed since a revision.

    A key that was updated is in both sets. A key that was created is only in `exist_now`, and a key that was deleted is
    only in `existed_then`.
    """

    def __init__(self, reader: Reader, low: bytes, high: bytes | None, revision: int) -> None:
        self._low = low
        # The end of the range. `_drop_upper_half` lowers it if the changed keys take too much memory.
        self.high = high
        self._scan = reader.scan(schema.event_from(revision + 1), schema.event_from(reader.latest_revision + 1))
        self.revision = revision
        self.existed_then: set[bytes] = set()  # the changed keys that existed at the revision
        self.exist_now: set[bytes] = set()  # the changed keys that are live
        self.size = 0  # the approximate memory of both sets
        self.cost = 0  # the cost of the events that were read (scans.py)

    @property
    def is_complete(self) -> bool:
        return self._scan.done

    def read_events(self, count: int) -> None:
        rows = self._scan.rows(count)
        self.cost += cost_of(rows)
        for _, event in rows:
            key = event_key(event)
            if contains(self._low, self.high, key):
                self._add(key, event)
        if self.size > CHANGED_BYTES_MAX:
            self._drop_upper_half()

    def _drop_upper_half(self) -> None:
        """Shorten the range to the lower half of its changed keys. The rest becomes a later part of the read."""
        keys = sorted(self.existed_then | self.exist_now)
        del keys[(len(keys) + 1) // 2 :]
        self.high = keys[-1] + b"\0"
        self.existed_then.intersection_update(keys)
        self.exist_now.intersection_update(keys)
        self.size = sum(map(len, keys)) + len(keys) * _KEY_OVERHEAD_BYTES

    def _add(self, key: bytes, event: bytes) -> None:
        is_first_change = key not in self.existed_then and key not in self.exist_now
        if is_first_change:
            self.size += len(key) + _KEY_OVERHEAD_BYTES
            if is_delete(event) or KeyValue.FromString(event_kv(event)).create_revision <= self.revision:
                self.existed_then.add(key)

        if not is_delete(event):
            self.exist_now.add(key)
            return
        self.exist_now.discard(key)
        if key not in self.existed_then:  # created and deleted since the revision, so it is in neither set
            self.size -= len(key) + _KEY_OVERHEAD_BYTES


@final
class _RewindingSource(Source):
    """The live keys, with the changes since a revision undone.

    For example, later changes have updated the key b, deleted c, and created d:

        live keys       a   b                           d
        after undoing   a   placeholder   placeholder
        returned        a   old b         old c

    Past values may be large, so a placeholder is filled only in the step that returns it.
    """

    def __init__(self, reader: Reader, latest: Scan, low: bytes, changes: _ChangedKeys) -> None:
        self._reader = reader
        self._low = low  # the keys before this one have been rewound into `_next_kvs`
        self._high = changes.high
        self._changes = changes
        self._scan = latest
        self._scan.narrow(*schema.latest_rows(low, changes.high))
        self._keys_to_undo = sorted([key for key in changes.existed_then | changes.exist_now if key >= low])
        self._next_kvs: list[bytes] = []  # rewound, but not yet returned
        self._placeholder_keys: list[bytes] = []  # the key of each _PLACEHOLDER in `_next_kvs`, in order
        self._is_counting = False

    def _undo_next_keys(self, count: int) -> None:
        """Read the next live keys, and undo the changes among them. Past values may be large, and are read later."""
        rows = self._scan.rows(count)
        if rows:
            last_row, _ = rows[-1]
            self._low = last_row.removeprefix(schema.LATEST) + b"\0"

        changes_in_step = len(self._keys_to_undo) if self._scan.done else bisect_left(self._keys_to_undo, self._low)
        for key in self._keys_to_undo[:changes_in_step]:
            row = schema.LATEST + key
            position = bisect_left(rows, (row, _PLACEHOLDER))
            is_live = position < len(rows) and rows[position][0] == row
            if is_live:
                del rows[position]
                self.wasted_rows += 1
            if key in self._changes.existed_then:
                rows.insert(position, (row, _PLACEHOLDER))
                self._placeholder_keys.append(key)
        del self._keys_to_undo[:changes_in_step]
        self._next_kvs = [kv for _, kv in rows]

    def kvs(self, count: int) -> list[bytes]:
        assert not self._is_counting, "keys are counted last"
        self.wasted_rows = 0
        if not self._next_kvs:
            self._undo_next_keys(count)
        kvs = self._next_kvs[:count]
        if self._placeholder_keys:
            self._fill_placeholders(kvs)
        del self._next_kvs[: len(kvs)]
        self.ended = self._scan.done and not self._next_kvs
        # A placeholder stays unfilled if a topic's limits have pruned the past value. Placeholders are empty, so this
        # filter removes them.
        return list(filter(None, kvs))

    def _fill_placeholders(self, kvs: list[bytes]) -> None:
        """Fill in the past values, and cut the list where they become too many for one step."""
        size = 0
        placeholders = [position for position, kv in enumerate(kvs) if kv == _PLACEHOLDER]
        for filled_count, position in enumerate(placeholders):
            if size >= CHUNK_BYTES or filled_count == _PAST_VALUES_MAX:
                del kvs[position:]
                break
            kvs[position] = kv_at(self._reader, self._placeholder_keys.pop(0), self._changes.revision) or _PLACEHOLDER
            size += len(kvs[position])

    def count(self, count: int) -> int:
        self.wasted_rows = 0
        # The first step tries the store's cached count. Without one, the live keys are counted step by step.
        live_count = None if self._is_counting else self._reader.count_latest(self._low, self._high)
        self._is_counting = True
        if live_count is None:
            live_count = len(self._scan.keys(count))
            if not self._scan.done:
                return live_count

        # The last step corrects the count for the changes that were not undone.
        self.ended = True
        changed_now = len(self._changes.exist_now.intersection(self._keys_to_undo))
        changed_before = len(self._changes.existed_then.intersection(self._keys_to_undo))
        return live_count - changed_now + changed_before + len(self._next_kvs)


@final
class _IndexSource(Source):
    """The keys at a revision, from `versions`."""

    def __init__(self, reader: Reader, low: bytes, high: bytes | None, revision: int) -> None:
        self._reader = reader
        self._versions = Versions(reader, low, high, oldest=revision, newest=revision)
        self._found_puts: list[Version] = []  # versions that were found but not yet returned
        self._returned_count = 0
        self.reads_versions = True
        self.low = low  # the keys before this one have been returned or counted

    @property
    def wasted_cost(self) -> int:
        """The cost of the scan beyond a seek for each key that it has returned."""
        return max(self._versions.cost - SEEK_COST * self._returned_count, 0)

    def _find_puts_if_none(self) -> None:
        self.wasted_rows = 0
        if not self._found_puts:
            versions = self._versions.next()
            self._found_puts = [version for version in versions if not version.is_deletion]
            self.wasted_rows = len(versions) + _SEEK_ROWS

    def _consume(self, count: int) -> None:
        """Move past the first `count` versions that were found."""
        if count:
            self.low = schema.version_user_key(self._found_puts[count - 1].prefix) + b"\0"
        del self._found_puts[:count]
        self.ended = not self._found_puts and self._versions.done

    def kvs(self, count: int) -> list[bytes]:
        self._find_puts_if_none()
        kvs: list[bytes] = []
        size = 0
        for version in self._found_puts[:count]:
            if size >= CHUNK_BYTES:
                break
            kvs.append(stored_kv(self._reader, version.revision, version.sub))
            size += len(kvs[-1])
        self._returned_count += len(kvs)
        self._consume(len(kvs))
        return kvs

    def count(self, count: int) -> int:
        self._find_puts_if_none()
        counted = len(self._found_puts)
        self._consume(counted)
        return counted


@final
class _AdaptiveSource(Source):
    """The keys at a revision. They come from `versions` until all changes since are read, and are then rewound."""

    # `_begin_part` sets these for each part of the range. There are several parts if very many keys have changed.
    _live_scan: Scan  # the live keys, for _RewindingSource
    _changes: _ChangedKeys
    _index_source: _IndexSource
    _active_source: Source  # `_index_source` at first, and then a _RewindingSource

    def __init__(self, reader: Reader, low: bytes, high: bytes | None, revision: int) -> None:
        self._reader = reader
        self._high = high
        self._revision = revision
        self._begin_part(low)

    def _begin_part(self, low: bytes) -> None:
        # Open all scans now, while each can get an iterator with bounds. After the store's next write, a view has to
        # use a slower iterator without bounds.
        self._live_scan = self._reader.scan(*schema.latest_rows(low, self._high))
        self._changes = _ChangedKeys(self._reader, low, self._high, self._revision)
        self._index_source = _IndexSource(self._reader, low, self._high, self._revision)
        self._active_source = self._index_source
        self.reads_versions = True
        if self._should_read_events():
            self._read_events()

    def _allowed_event_cost(self) -> int:
        return HEAD_START + self._index_source.wasted_cost

    def _should_read_events(self) -> bool:
        """Whether the next step should read events instead of scanning the index.

        Reading events may cost as much as the index scan has wasted, plus HEAD_START. Rewinding needs all events, so
        none are read until this allowance exceeds the least that all of them could cost.
        """
        if not self.reads_versions:
            return False  # already rewinding
        least_total_cost = self._reader.latest_revision - self._revision  # one event for each revision
        return self._allowed_event_cost() > max(self._changes.cost, least_total_cost)

    def _read_events(self) -> None:
        """Spend this step on events. After the last event, switch to rewinding."""
        changes = self._changes
        changes.read_events(min(self._allowed_event_cost() - changes.cost, _EVENTS_MAX))
        if changes.is_complete:
            self._active_source = _RewindingSource(self._reader, self._live_scan, self._index_source.low, changes)
            self.reads_versions = False
        self.wasted_rows = 0

    def kvs(self, count: int) -> list[bytes]:
        if self._should_read_events():
            self._read_events()
            return []
        kvs = self._active_source.kvs(count)
        self._finish_step()
        return kvs

    def count(self, count: int) -> int:
        if self._should_read_events():
            self._read_events()
            return 0
        counted = self._active_source.count(count)
        self._finish_step()
        return counted

    def _finish_step(self) -> None:
        """Take over the result of the source's last step, and begin the next part of the range if this one is done."""
        self.wasted_rows = self._active_source.wasted_rows
        if not self._active_source.ended:
            return
        part_end = self._changes.high
        is_last_part = self.reads_versions or part_end == self._high  # the index covers the whole range
        if is_last_part or part_end is None:
            self.ended = True
        else:
            self._begin_part(max(part_end, self._index_source.low))  # _IndexSource may have got beyond this part
