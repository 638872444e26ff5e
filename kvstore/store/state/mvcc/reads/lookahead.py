"""Prefetches in threads the values that a long range will read next, if rows are coming from the disk.

An iterator reads neighbouring rows, but large values and those of past revisions are scattered over the events, and
each of them may take a read of the disk. The threads are those of cold_reads.py.
"""

from typing import Final, final

from kvstore.common.key_ranges import range_bounds
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import key_of
from kvstore.store.state.mvcc.reads.sources import Source
from kvstore.store.state.mvcc.reads.versions import Versions, puts_among
from kvstore.store.state.mvcc.store import Reader, ReadView

_KEYS_AHEAD: Final = 256
# The maximum number of rows to scan for the next keys. It is needed because a range may have many deleted keys.
_COST_MAX: Final = 32 * _KEYS_AHEAD


@final
class Lookahead:
    """Prefetches values for one range read. It scans separately, so the read's result and cost are unaffected."""

    def __init__(self, reader: Reader, request: RangeRequest, source: Source, fetch_max: int | None) -> None:
        """`fetch_max` is the maximum number of keys that the range reads, or None for no limit."""
        self._reader = reader
        self._request = request
        self._source = source
        self._fetch_max = fetch_max
        self._last_kv = b""  # the KeyValue that the range has read last; empty before the first step
        self._keys_read = 0  # how many keys the range has read
        self._keys_prefetched = 0  # how many of the range's keys have had their values prefetched

    async def advance(self, kvs: list[bytes]) -> None:
        """Prefetch values. Call this before the range's first step, and after each step with the KeyValues it read."""
        if kvs:
            self._keys_read += len(kvs)
            self._last_kv = kvs[-1]

        view = self._reader
        if not isinstance(view, ReadView):  # a range within a write is not prefetched
            return
        # Expect the next step to read as many keys as the last one.
        covers_next_step = self._keys_prefetched >= self._keys_read + max(len(kvs), 1)
        if not covers_next_step and view.cold.is_active():
            await self._prefetch(view, kvs)

    async def _prefetch(self, view: ReadView, last_kvs: list[bytes]) -> None:
        count = _KEYS_AHEAD
        if self._fetch_max is not None:
            count = min(count, self._fetch_max - self._keys_read)
        self._keys_prefetched = self._keys_read + count

        low, high = range_bounds(self._request.key, self._request.range_end)
        if self._last_kv:
            low = key_of(self._last_kv) + b"\0"

        if self._source.reads_versions:  # a past revision, whose values are in events
            revision = self._request.revision
            rows = await _event_rows(view, Versions(view, low, high, oldest=revision, newest=revision), count)
        elif last_kvs and max(map(len, last_kvs)) < schema.LARGE_BYTES:
            return  # small values lie side by side, so the range's own iterator reads them efficiently
        else:
            rows = view.scan(*schema.latest_rows(low, high)).keys(count)
        await view.cold.warm([row for row in rows if not view.cold.is_in_memory(row)])


async def _event_rows(view: ReadView, versions: Versions, count: int) -> list[bytes]:
    """Return the rows of the events that hold the values of the first `count` keys."""
    rows: list[bytes] = []
    budget = view.budget()
    while len(rows) < count and not versions.done and versions.cost < _COST_MAX:
        rows += schema.event_rows_of(puts_among(versions.next()))
        await budget.pause_if_spent()
    return rows[:count]
