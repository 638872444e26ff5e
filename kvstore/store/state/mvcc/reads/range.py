"""Range: the keys of an interval, now or at an old revision, with etcd's options.

As at etcd (server/etcdserver/txn/range.go), keys are first read, then filtered by their revisions, sorted, and cut to
the limit. `count` is that of the whole interval, whatever the limit and the filters are. So a range with a limit still
has to count the rest, but without reading the values.

`range_point` for one key and `range_small` for a few keys return at once. `range_` does everything else, in slices, on
a view.

In a request, a `revision` of 0 means the newest, a `limit` of 0 means no limit, and an empty `range_end` means one key.
A `Source` yields the keys in short steps. A `Meter` limits the keys examined and the memory of the response. A `Budget`
is a time slice: once it is spent, the work pauses so that the event loop can run. A source's `wasted_rows` and
`counted_bytes` are what its last step has read without returning it.
"""

from typing import Final, final

from kvstore import errors
from kvstore.common.key_ranges import range_bounds
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.state.mvcc.encoding import key_of, without_values
from kvstore.store.state.mvcc.reader import Reader
from kvstore.store.state.mvcc.reads.creation_order import CreationOrder, asks_for_oldest_or_newest
from kvstore.store.state.mvcc.reads.lookahead import Lookahead
from kvstore.store.state.mvcc.reads.meter import Meter, unmetered
from kvstore.store.state.mvcc.reads.page_counts import PageEnd
from kvstore.store.state.mvcc.reads.range_options import apply_filters, keys_to_read
from kvstore.store.state.mvcc.reads.range_result import RangeResult, response_parts
from kvstore.store.state.mvcc.reads.range_source import RangeOpener
from kvstore.store.state.mvcc.reads.small_range import range_point, range_small
from kvstore.store.state.mvcc.reads.sorting import needs_sort, sorted_kvs
from kvstore.store.state.mvcc.reads.sources import Source, Unexpired
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.view import ReadView

__all__ = ["check_revision", "count_keys", "count_rest", "range_", "range_point", "range_small", "response_parts"]

_CHUNK: Final = 256  # keys per step
_TRIM_BYTES: Final = 4 << 20  # after every this many bytes read, a range discards the keys beyond its limit
_TRIM_PAGES: Final = 2  # but only if it holds more than this many times the keys that it needs
_SORTED_KEY_COST: Final = 2  # a key that is sorted is examined a second time


def check_revision(reader: Reader, revision: int) -> None:
    """Raises FUTURE_REVISION, or COMPACTED below the compact revision."""
    if revision > reader.current_revision:
        raise errors.FUTURE_REVISION.fresh()
    if 0 < revision < reader.compact_revision:
        raise errors.COMPACTED.fresh()


async def range_(reader: Reader, request: RangeRequest, meter: Meter | None = None) -> RangeResult:
    """Read a range. Raises FUTURE_REVISION, COMPACTED or the meter's errors. The caller handles `serializable`."""
    meter = meter or unmetered()
    check_revision(reader, request.revision)
    new_order = None
    if asks_for_oldest_or_newest(request):
        bounds = range_bounds(request.key, request.range_end)
        if reader.count_expired(*bounds) == 0:
            order = reader.creation_order(bounds)
            if order is not None:
                return _read_by_order(reader, request, order, meter)
            new_order = CreationOrder(bounds)

    budget = reader.budget()
    # A txn has an allowance of keys to examine. Its ranges must cost the same in its dry run as when it is applied.
    # So it takes no shortcuts, such as reading from the end of the range, which work only on a view.
    opener = RangeOpener(reader, request, budget, may_take_shortcuts=not meter.has_allowance)
    source, cached_count = await opener.open()
    result = await _RangeRead(reader, request, source, meter, budget).run(cached_count, new_order)
    if new_order is not None and new_order.is_worth_keeping:
        reader.keep_creation_order(new_order)
    return result


def _read_by_order(reader: Reader, request: RangeRequest, order: CreationOrder, meter: Meter) -> RangeResult:
    key, has_more = order.select(request)
    if key is None:
        return RangeResult([], order.count, more=False)
    kv = reader.get_latest(key)
    assert kv is not None, "a creation order has only live keys"
    meter.examine(1, len(kv))
    kvs = without_values([kv]) if request.keys_only else [kv]
    meter.keep(kvs)
    return RangeResult(kvs, order.count, has_more)


@final
class _RangeRead:
    """One range request, from its open source to its result."""

    def __init__(self, reader: Reader, request: RangeRequest, source: Source, meter: Meter, budget: Budget) -> None:
        self._reader = reader
        self._request = request
        self._source = source
        self._meter = meter
        self._budget = budget
        self._fetch_max = keys_to_read(request)  # one more than the limit, or None if all keys must be read
        self._kvs: list[bytes] = []  # the KeyValues that may belong in the response
        self._keys_read = 0
        self._bytes_since_trim = 0

    async def run(self, cached_count: int | None, order: CreationOrder | None) -> RangeResult:
        """`cached_count` is the number of keys in the whole interval, or None if they have to be counted.

        `order` is filled with the keys that are read, until it is too large.
        """
        request = self._request
        if not request.count_only:
            await self._read_kvs(order)
        count = await self._total_count(cached_count)

        has_next_page = self._fetch_max is not None and len(self._kvs) == self._fetch_max
        if needs_sort(request):
            await self._sort_and_truncate()
        elif has_next_page:
            self._cache_count_for_next_page(count)

        exceeds_limit = 0 < request.limit < len(self._kvs)
        if exceeds_limit:
            del self._kvs[request.limit :]
        if request.keys_only and request.sort_target == RangeRequest.VALUE:  # the sort needed the values until now
            await self._drop_values()
        return RangeResult(self._kvs, count, exceeds_limit)

    async def _read_kvs(self, order: CreationOrder | None) -> None:
        source = self._source
        lookahead = Lookahead(self._reader, self._request, source, self._fetch_max)
        await lookahead.advance([])  # prefetches the values of the first step
        while not source.ended:
            keys_needed = _CHUNK if self._fetch_max is None else self._fetch_max - len(self._kvs)
            if keys_needed <= 0:
                break
            chunk = source.kvs(min(keys_needed, _CHUNK))
            if not source.ended:
                await lookahead.advance(chunk)
            self._add(chunk)
            if order is not None and not order.is_too_large:
                for kv in chunk:
                    order.add(kv)
            if self._bytes_since_trim > _TRIM_BYTES:
                await self._trim()
            await self._budget.pause_if_spent()

    def _add(self, chunk: list[bytes]) -> None:
        """Charge for KeyValues that were read, and keep those that pass the filters."""
        size = sum(map(len, chunk))
        self._keys_read += len(chunk)
        self._bytes_since_trim += size
        cost_per_key = _SORTED_KEY_COST if needs_sort(self._request) else 1
        self._meter.examine(len(chunk) * cost_per_key + self._source.wasted_rows, size)

        passing = apply_filters(self._request, chunk)
        self._meter.keep(passing)
        self._kvs += passing

    async def _trim(self) -> None:
        """Free the memory of the KeyValues that can no longer be within the limit, if there are many."""
        limit = self._request.limit
        if limit > 0 and len(self._kvs) > _TRIM_PAGES * (limit + 1):
            # Refund the memory of all KeyValues, and then charge for those that remain.
            self._meter.discard(self._kvs)
            await self._sort_and_truncate()
            self._meter.keep(self._kvs)
            self._bytes_since_trim = 0

    async def _sort_and_truncate(self) -> None:
        """Sort the KeyValues, and keep at most one beyond the limit."""
        self._kvs = await sorted_kvs(self._kvs, self._request, self._budget)

    async def _total_count(self, cached_count: int | None) -> int:
        if cached_count is None:
            unread = await count_rest(self._source, self._meter, self._budget)
            return self._keys_read + unread
        # Charge for the unread keys too. The same range within a write has no cached count and must scan them, and both
        # should cost the same.
        self._meter.examine(max(0, cached_count - self._keys_read), size=0)
        return cached_count

    def _cache_count_for_next_page(self, count: int) -> None:
        """Remember how many keys follow this page. `_kvs` ends with the first of them."""
        reader = self._reader
        request = self._request
        # The next page will name a revision, and so will include the expired keys that `Unexpired` leaves out.
        if isinstance(self._source, Unexpired):
            return
        if not isinstance(reader, ReadView):  # only views use this cache
            return
        revision = request.revision if request.revision > 0 else reader.current_revision
        _, high = range_bounds(request.key, request.range_end)
        last_key = key_of(self._kvs[-2])
        next_key = key_of(self._kvs[-1])
        reader.page_counts.add(PageEnd(revision, high, last_key, next_key, left=count - request.limit))

    async def _drop_values(self) -> None:
        for position, kv in enumerate(self._kvs):
            self._kvs[position] = without_values([kv])[0]
            await self._budget.pause_if_spent()


async def count_rest(source: Source, meter: Meter, budget: Budget) -> int:
    """Count the keys that the source has not returned yet."""
    count = 0
    while not source.ended:
        counted = source.count(_CHUNK)
        count += counted
        meter.examine(counted + source.wasted_rows, source.counted_bytes)
        await budget.pause_if_spent()
    return count


async def count_keys(store: MvccStore) -> int:
    """Count all keys. The store counts in time slices, so that other requests can run, and caches the result."""
    with store.view() as view:
        # With an explicit revision, the range does not check each key's TTL.
        request = RangeRequest(key=b"\0", range_end=b"\0", count_only=True, revision=view.current_revision)
        return (await range_(view, request)).count
