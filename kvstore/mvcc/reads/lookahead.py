"""Prefetches in threads the values that a long range will read next, if rows are coming from the disk.

An iterator reads neighbouring rows, but large values and those of past revisions are scattered over the events, and
each of them may take a read of the disk. The threads are those of cold_reads.py.
"""

from typing import Final, final

from kvstore.common.key_ranges import range_bounds
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import key_of
from kvstore.mvcc.reads.sources import Source
from kvstore.mvcc.reads.versions import Versions
from kvstore.mvcc.store import Reader, ReadView
from kvstore.pb.rpc_pb2 import RangeRequest

_KEYS_AHEAD: Final = 256
_COST_MAX: Final = 32 * _KEYS_AHEAD  # so that the search for these keys does not cross any number of deleted ones


@final
class Lookahead:
    """Prefetches values for one range read. It scans separately, so the read's result and cost are unaffected."""

    def __init__(self, reader: Reader, request: RangeRequest, source: Source, fetch_max: int) -> None:
        """`fetch_max` is the maximum number of keys that the range reads, or 0 for no limit."""
        self._view = reader if isinstance(reader, ReadView) and not request.count_only else None
        self._request = request
        self._source = source
        self._fetch_max = fetch_max
        self._last = b""  # the KeyValue that the range has read last
        self._passed = 0  # how many keys the range has read
        self._warmed = 0  # how many of the range's keys have had their values prefetched

    async def advance(self, kvs: list[bytes]) -> None:
        """Prefetch values. Call this before the range's first step, and after each step with the KeyValues it read."""
        self._passed += len(kvs)
        self._last = kvs[-1] if kvs else self._last
        view = self._view
        if view is None or self._warmed >= self._passed + max(len(kvs), 1) or not view.cold.is_active():
            return
        count = min(_KEYS_AHEAD, self._fetch_max - self._passed) if self._fetch_max else _KEYS_AHEAD
        self._warmed = self._passed + count
        low, high = range_bounds(self._request.key, self._request.range_end)
        if self._last:
            low = key_of(self._last) + b"\0"
        if self._source.reads_versions:
            rows = await _event_rows(
                view, Versions(view, low, high, self._request.revision, self._request.revision), count
            )
        elif not kvs or max(map(len, kvs)) >= schema.LARGE_BYTES:
            rows = view.scan(*schema.latest_rows(low, high)).keys(count)
        else:
            return
        await view.cold.warm([row for row in rows if not view.cold.is_in_memory(row)])


async def _event_rows(view: ReadView, versions: Versions, count: int) -> list[bytes]:
    """Return the rows of the events that hold the values of the first `count` keys."""
    rows: list[bytes] = []
    budget = view.budget()
    while len(rows) < count and not versions.done and versions.cost < _COST_MAX:
        rows += [schema.event_row(version.revision, version.sub) for version in versions.next() if not version.gone]
        await budget.pause_if_spent()
    return rows[:count]
