"""Reads the keys at a past revision by *rewinding*: it takes the live keys, and undoes the changes since.

ChangedKeys first reads the later events. For example, they have updated the key b, deleted c, and created d:

    live keys        a   b               d
    existed_then         b       c
    exist_now            b               d
    result           a   old b   old c

A Source works in short steps: `kvs` returns the next KeyValues, and `count` only counts them. A step sets `wasted_rows`
to the extra rows that the request is charged for, and sets `ended` if it is the last.
"""

from bisect import bisect_left
from typing import Final, final

from kvstore.common.key_ranges import contains
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.store.state.mvcc.events import kv_at
from kvstore.store.state.mvcc.reader import Reader
from kvstore.store.state.mvcc.reads.sources import Source
from kvstore.store.state.mvcc.scans import CHUNK_BYTES, Scan, cost_of

CHANGED_BYTES_MAX: Final = 2 << 20  # if the changed keys of a range need more memory, it is rewound in parts
_KEY_OVERHEAD_BYTES: Final = 128
# The maximum number of past values that one step reads. It is low because each value may need a disk read.
_PAST_VALUES_MAX: Final = 8


@final
class ChangedKeys:
    """The keys of a range that have changed since a revision."""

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
            existed_at_revision = (
                is_delete(event) or KeyValue.FromString(event_kv(event)).create_revision <= self.revision
            )
            if existed_at_revision:
                self.existed_then.add(key)

        if not is_delete(event):
            self.exist_now.add(key)
            return
        self.exist_now.discard(key)
        if key not in self.existed_then:  # created and deleted since the revision, so it is in neither set
            self.size -= len(key) + _KEY_OVERHEAD_BYTES


@final
class RewindingSource(Source):
    """The keys from `low` to `changes.high`, as of `changes.revision`.

    Call `kvs` for the keys that are needed, and only then `count` for the rest. Counting rewinds nothing. In the
    example above, it counts 3 live keys, subtracts the 2 of `exist_now`, and adds the 2 of `existed_then`.
    """

    def __init__(self, reader: Reader, live_scan: Scan, low: bytes, changes: ChangedKeys) -> None:
        self._reader = reader
        self._next_key = low  # the keys before this one have been rewound
        self._changes = changes
        self._scan = live_scan
        self._scan.narrow(*schema.latest_rows(low, changes.high))
        self._version_rows = schema.version_rows(low, changes.high)
        self._versions: Scan | None = None  # shared by the lookups of past values
        self._keys_to_undo = sorted([key for key in changes.existed_then | changes.exist_now if key >= low])
        # The rows that are rewound but not yet returned, each with its KeyValue if that is unchanged. Past values may
        # be large, so each is read only in the step that returns it.
        self._rewound: list[tuple[bytes, bytes | None]] = []
        self._is_counting = False

    def kvs(self, limit: int) -> list[bytes]:
        assert not self._is_counting, "keys are counted last"
        self.wasted_rows = 0
        if not self._rewound:
            self._rewind_next_rows(limit)
        kvs = self._take_rewound(limit)
        self.ended = self._scan.done and not self._rewound
        return kvs

    def _rewind_next_rows(self, limit: int) -> None:
        """Advance over the next live rows, and fill `_rewound` with the rows that this stretch had at the revision."""
        live_rows = self._scan.rows(limit)
        if live_rows:
            last_row, _ = live_rows[-1]
            self._next_key = last_row.removeprefix(schema.LATEST) + b"\0"

        kvs_by_row: dict[bytes, bytes | None] = dict(live_rows)
        # Undo the changed keys that the scan has passed. At its end, these include those after the last live key.
        undo_count = len(self._keys_to_undo) if self._scan.done else bisect_left(self._keys_to_undo, self._next_key)
        for key in self._keys_to_undo[:undo_count]:
            row = schema.LATEST + key
            if row in kvs_by_row:
                del kvs_by_row[row]
                self.wasted_rows += 1
            if key in self._changes.existed_then:
                kvs_by_row[row] = None  # its past value has yet to be read
        del self._keys_to_undo[:undo_count]
        self._rewound = sorted(kvs_by_row.items())

    def _take_rewound(self, limit: int) -> list[bytes]:
        """Consume rewound rows and return their KeyValues. Stop early if that takes too many past values."""
        kvs: list[bytes] = []
        pruned_count = 0
        past_count = 0
        past_bytes = 0
        for row, unchanged_kv in self._rewound[:limit]:
            if unchanged_kv is not None:
                kvs.append(unchanged_kv)
                continue
            if past_bytes >= CHUNK_BYTES or past_count == _PAST_VALUES_MAX:
                break
            self._versions = self._versions or self._reader.scan(*self._version_rows)
            past_kv = kv_at(self._reader, row.removeprefix(schema.LATEST), self._changes.revision, self._versions)
            past_count += 1
            if past_kv is None:  # a topic's limits have pruned the value
                pruned_count += 1
            else:
                kvs.append(past_kv)
                past_bytes += len(past_kv)
        del self._rewound[: len(kvs) + pruned_count]
        return kvs

    def count(self, limit: int) -> int:
        """Count the remaining live keys. The last step corrects the sum to the number of keys at the revision."""
        self.wasted_rows = 0
        if not self._is_counting:
            self._is_counting = True
            cached_count = self._reader.count_latest(self._next_key, self._changes.high)
            if cached_count is not None:
                return self._finish_count(cached_count)

        live_count = len(self._scan.keys(limit))
        return self._finish_count(live_count) if self._scan.done else live_count

    def _finish_count(self, live_count: int) -> int:
        self.ended = True
        changed_now = len(self._changes.exist_now.intersection(self._keys_to_undo))
        changed_then = len(self._changes.existed_then.intersection(self._keys_to_undo))
        net_created = changed_now - changed_then
        unreturned = len(self._rewound)  # the scan had passed these keys before the count began
        return live_count - net_created + unreturned
