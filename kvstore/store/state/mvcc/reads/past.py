"""The keys of a range at a past revision.

There are two ways to read them, and it is not known in advance which is cheaper:

    IndexSource       scans `versions`, the index from each key to its changes. It visits every key that ever existed.
    RewindingSource   reads the live keys, and undoes the later changes. It needs all events since the revision.

For example, a queue has ten live keys and a million deleted ones. To read it as of five revisions ago, the index takes
over a million rows, and rewinding about fifteen. But to read ten rarely changed keys as of a million revisions ago, the
index is far cheaper.

So _AdaptiveSource begins with the index. Whatever that scan wastes, it also spends on reading the events. Once it has
all events, it switches to rewinding. Costs are counted in rows scanned. The waste is the rows that are not returned,
and a little for each key that is, since rewinding reads one row of an unchanged key and the index two.

If the changed keys need too much memory, ChangedKeys lowers its `high`. The keys up to there are one *part* of the
range, and the next part begins with the index again.

A Source works in short steps: `kvs` returns the next KeyValues, and `count` only counts them. A step sets `wasted_rows`
to the extra rows that the request is charged for, and sets `ended` if it is the last.
"""

from itertools import repeat, takewhile
from typing import Final, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_kv
from kvstore.store.state.mvcc.reader import Reader
from kvstore.store.state.mvcc.reads.rewinding import ChangedKeys, RewindingSource
from kvstore.store.state.mvcc.reads.sources import Latest, Source
from kvstore.store.state.mvcc.reads.versions import Versions, first_events, puts_among
from kvstore.store.state.mvcc.scans import SEEK_COST, Scan
from kvstore.store.state.mvcc.view import ReadView

HEAD_START: Final = 64  # events that are read before any row of `versions`
# The maximum number of events that one step reads.
_EVENTS_MAX: Final = 256
_STEP_CHARGE_ROWS: Final = 32  # each step through the index is charged this many rows beyond the versions that it finds


@final
class IndexSource(Source):
    """Reads the keys at a past revision from `versions`, the index from each key to its changes.

    For each key that ever existed in the range, it finds the newest change at or before the revision. If that is a put,
    the key existed then, and the put's event has its KeyValue. Events are scattered, so the KeyValue of a key that has
    not changed since comes from `live_scan`, if there is one.
    """

    def __init__(
        self, reader: Reader, low: bytes, high: bytes | None, revision: int, live_scan: Scan | None = None
    ) -> None:
        self._reader = reader
        self._live_scan = live_scan
        self._versions = Versions(reader, low, high, oldest=revision, newest=revision)
        self._found_puts: list[bytes] = []  # rows of `versions` that were found but not yet returned
        self._returned_count = 0
        self.reads_versions = True  # tells the caller which rows to prefetch
        self.low = low  # the keys before this one have been returned or counted

    @property
    def excess_cost(self) -> int:
        """What the scan has wasted so far: the rows that it has skipped, and a part of the others."""
        skipping_cost = max(self._versions.cost - SEEK_COST * self._returned_count, 0)
        return skipping_cost + self._returned_count // SEEK_COST

    def _begin_step(self) -> None:
        """Read more of the index if no puts are left over, and set this step's charge."""
        self.wasted_rows = 0
        if not self._found_puts:
            versions = self._versions.next()
            self._found_puts = puts_among(versions)
            self.wasted_rows = len(versions) + _STEP_CHARGE_ROWS

    def _consume(self, count: int) -> None:
        """Move past the first `count` versions that were found."""
        if count:
            prefix, _, _ = schema.split_version(self._found_puts[count - 1])
            self.low = schema.version_user_key(prefix) + b"\0"
        del self._found_puts[:count]
        self.ended = not self._found_puts and self._versions.done

    def kvs(self, limit: int) -> list[bytes]:
        self._begin_step()
        kvs = self._first_kvs(self._found_puts[:limit])
        self._returned_count += len(kvs)
        self._consume(len(kvs))
        return kvs

    def _first_kvs(self, puts: list[bytes]) -> list[bytes]:
        """Return the KeyValues of as many of the first puts as fit into one step."""
        if self._live_scan is not None:
            outdated = self._versions.outdated
            live = iter(self._live_scan.kvs_of(schema.latest_rows_of([put for put in puts if put not in outdated])))
            past = map(event_kv, first_events(self._reader, [put for put in puts if put in outdated]))
            in_order = map(next, [past if put in outdated else live for put in puts], repeat(b""))
            if kvs := list(takewhile(len, in_order)):  # there are none if the first key has lost its live row
                return kvs
        return list(map(event_kv, first_events(self._reader, puts)))

    def count(self, limit: int) -> int:
        """Count all puts that this step finds. `limit` is not needed, since `Versions` keeps its steps short."""
        self._begin_step()
        counted = len(self._found_puts)
        self._consume(counted)
        return counted


def scan_at_revision(reader: Reader, low: bytes, high: bytes | None, revision: int, may_rewind: bool = True) -> Source:
    """Return the keys of [low, high) at `revision`, which must be readable; 0 is the newest.

    may_rewind: False forces the index, whose cost is the same for every kind of reader.
    """
    if revision <= 0 or revision == reader.latest_revision:
        return Latest(reader, low, high)
    is_single_key = high == low + b"\0"
    if may_rewind and not is_single_key and _can_rewind(reader, low, high):
        return _AdaptiveSource(reader, low, high, revision)
    return IndexSource(reader, low, high, revision)


def _can_rewind(reader: Reader, low: bytes, high: bytes | None) -> bool:
    """Whether the stored rows are exactly the live keys, with no uncommitted changes and no keys of revoked leases."""
    return isinstance(reader, ReadView) and not reader.may_have_stale_rows(low, high)


@final
class _AdaptiveSource(Source):
    """The keys at a revision. They come from `versions` until all changes since are read, and are then rewound."""

    # `_begin_part` sets these for each part of the range. There are several parts if very many keys have changed.
    _live_scan: Scan  # the live keys, for both sources
    _changes: ChangedKeys
    _index_source: IndexSource
    _active_source: Source  # `_index_source` at first, and then a RewindingSource

    def __init__(self, reader: Reader, low: bytes, high: bytes | None, revision: int) -> None:
        self._reader = reader
        self._high = high
        self._revision = revision
        self._begin_part(low)

    def _begin_part(self, low: bytes) -> None:
        # Open all scans now, while each can get an iterator with bounds. After the store's next write, a view has to
        # use a slower iterator without bounds.
        self._live_scan = self._reader.scan(*schema.latest_rows(low, self._high))
        self._changes = ChangedKeys(self._reader, low, self._high, self._revision)
        self._index_source = IndexSource(self._reader, low, self._high, self._revision, self._live_scan)
        self._active_source = self._index_source
        self.reads_versions = True  # tells the caller which rows to prefetch
        if self._should_read_events():
            self._read_events()

    @property
    def _is_rewinding(self) -> bool:
        return isinstance(self._active_source, RewindingSource)

    def _allowed_event_cost(self) -> int:
        """Return what reading events may cost in total. `excess_cost` is all that the index scan has wasted so far."""
        return HEAD_START + self._index_source.excess_cost

    def _should_read_events(self) -> bool:
        """Whether the next step should read events instead of scanning the index.

        Reading events may cost as much as the index scan has wasted, plus HEAD_START. Rewinding needs all events, so
        none are read until this allowance exceeds the least that all of them could cost.
        """
        if self._is_rewinding:
            return False
        least_total_cost = self._reader.latest_revision - self._revision  # one event for each revision
        allowance = self._allowed_event_cost()
        could_cover_all_events = allowance > least_total_cost
        has_allowance_left = allowance > self._changes.cost
        return could_cover_all_events and has_allowance_left

    def _read_events(self) -> None:
        """Spend this step on events. After the last event, switch to rewinding."""
        changes = self._changes
        changes.read_events(min(self._allowed_event_cost() - changes.cost, _EVENTS_MAX))
        if changes.is_complete:
            first_unread_key = self._index_source.low
            self._active_source = RewindingSource(self._reader, self._live_scan, first_unread_key, changes)
            self.reads_versions = False
        self.wasted_rows = 0

    def kvs(self, limit: int) -> list[bytes]:
        if self._should_read_events():
            self._read_events()
            return []
        kvs = self._active_source.kvs(limit)
        self._finish_step()
        return kvs

    def count(self, limit: int) -> int:
        if self._should_read_events():
            self._read_events()
            return 0
        counted = self._active_source.count(limit)
        self._finish_step()
        return counted

    def _finish_step(self) -> None:
        """Take over the result of the source's last step, and begin the next part of the range if this one is done."""
        self.wasted_rows = self._active_source.wasted_rows
        if not self._active_source.ended:
            return
        # The index reads to the end of the range, whereas rewinding stops at the end of the part.
        part_end = self._changes.high if self._is_rewinding else self._high
        if part_end is None or part_end == self._high:  # None means that there is no upper bound
            self.ended = True
        else:
            first_unread_key = self._index_source.low  # the index scan may have got beyond this part
            self._begin_part(max(part_end, first_unread_key))
