"""Range: the keys of an interval, now or at an old revision, with etcd's options.

As at etcd (server/etcdserver/txn/range.go), keys are first read, then filtered by their revisions, sorted, and cut to
the limit. `count` is that of the whole interval, whatever the limit and the filters are. So a range with a limit still
has to count the rest, but without reading the values.

`range_point` for one key and `range_small` for a few keys return at once. `range_` does everything else, in slices, on
a view.

In a request, a `revision` of 0 means the newest, a `limit` of 0 means no limit, and an empty `range_end` means one key.
A `Source` yields the keys in short steps. A `Meter` limits the keys examined and the memory of the response. A `Budget`
is a time slice: once it is spent, the work pauses so that the event loop can run.
"""

from typing import Final, final

from kvstore import errors
from kvstore.common.key_ranges import range_bounds
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import key_of, range_response, without_value
from kvstore.mvcc.reads.lookahead import Lookahead
from kvstore.mvcc.reads.meter import Meter, unmetered
from kvstore.mvcc.reads.page_counts import PageEnd
from kvstore.mvcc.reads.past import source_of
from kvstore.mvcc.reads.sorting import needs_sort, sorted_kvs
from kvstore.mvcc.reads.sources import Latest, Source, Unexpired
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import MvccStore, Reader, ReadView
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeRequest

_CHUNK: Final = 256
# The size of one part of a response. Small parts let the allocator reuse the memory of already encoded KeyValues.
_PART_BYTES: Final = 64 << 10
_TRIM_BYTES: Final = 4 << 20  # after every this many bytes read, a range discards the keys beyond its limit
SMALL_ROWS: Final = 128  # the most keys that `range_small` returns
# The value of `fetch_max` which means that every key of the range must be read.
_FETCH_ALL: Final = 0


@final
class RangeResult:
    __slots__ = ("count", "kvs", "more")

    def __init__(self, kvs: list[bytes], count: int, more: bool) -> None:
        self.kvs = kvs  # encoded KeyValues
        self.count = count  # keys in the interval, whatever the limit and the filters are
        self.more = more  # whether the limit truncated the result

    def __repr__(self) -> str:
        return f"RangeResult({len(self.kvs)} of {self.count}{' more' if self.more else ''})"


def check_revision(reader: Reader, revision: int) -> None:
    """Raises FUTURE_REVISION, or COMPACTED below the compact revision."""
    if revision > reader.current_revision:
        raise errors.FUTURE_REVISION.fresh()
    if 0 < revision < reader.compact_revision:
        raise errors.COMPACTED.fresh()


def range_point(store: Reader, key: bytes) -> RangeResult:
    """One key at the newest revision, without options."""
    kv = store.get_unexpired(key)
    if kv is None:
        # The arguments are `kvs`, `count` and `more`. Passing them by keyword would slow down this hot path.
        return RangeResult([], 0, False)
    return RangeResult([kv], 1, False)


def range_small(store: MvccStore, request: RangeRequest) -> RangeResult | None:
    """Return the result if it is cheap to compute. If this returns None, call `range_` on a view instead."""
    if request.sort_order or request.sort_target:
        return None
    if request.revision > 0 or has_filters(request):
        return None

    result = _small_interval(store, request) if request.range_end else range_point(store, request.key)
    if result is None:
        return None
    if request.count_only:
        return RangeResult([], result.count, more=False)
    if request.keys_only:
        result.kvs = [without_value(kv) for kv in result.kvs]
    return result


def _small_interval(store: MvccStore, request: RangeRequest) -> RangeResult | None:
    low, high = _interval(request)
    # The keys of a revoked lease and expired keys may still have rows, which only `range_` filters out.
    may_have_stale_rows = store.may_hide(low, high) or store.count_expired(low, high) != 0
    if may_have_stale_rows:
        return None

    if request.count_only:
        count = store.count_latest(low, high)
        if count is not None:
            return RangeResult([], count, more=False)
    return _small_page(store, low, high, request.limit)


def _small_page(store: MvccStore, low: bytes, high: bytes | None, limit: int) -> RangeResult | None:
    """Return the first `limit` keys of a range, provided that the page is small and the range is cheap to count."""
    scan = store.scan(*schema.latest_rows(low, high))
    rows_max = limit if 0 < limit < SMALL_ROWS else SMALL_ROWS
    kvs = [kv for _, kv in scan.rows(rows_max)]
    count: int | None = len(kvs)

    if not scan.done:
        if len(kvs) != limit:
            return None  # the page is not complete
        count = limit + len(scan.keys(SMALL_ROWS))
    if not scan.done:  # too many keys to count here, so only a cached count will do
        count = store.count_latest(low, high)
    if count is None:
        return None
    return RangeResult(kvs, count, more=len(kvs) < count)


def _interval(request: RangeRequest) -> tuple[bytes, bytes | None]:
    return range_bounds(request.key, request.range_end)


async def range_(reader: Reader, request: RangeRequest, meter: Meter | None = None) -> RangeResult:
    """Read a range. Raises FUTURE_REVISION, COMPACTED or the meter's errors. The caller handles `serializable`."""
    meter = meter or unmetered()
    check_revision(reader, request.revision)
    budget = reader.budget()
    fetch_max = _fetch_max(request)
    leaves_keys_unread = request.count_only or fetch_max != _FETCH_ALL
    source, count = await _open_source(reader, request, leaves_keys_unread, meter, budget)

    kvs, keys_read = await _read_kvs(reader, request, source, fetch_max, meter, budget)
    if count is None:
        unread = await count_rest(source, meter, budget)
        count = keys_read + unread
    else:
        # Charge for the unread keys too. The same range within a write has no cached count and must scan them, and both
        # should cost the same.
        meter.examine(max(0, count - keys_read), size=0)

    has_next_page = fetch_max != _FETCH_ALL and len(kvs) == fetch_max
    if needs_sort(request):
        kvs = await sorted_kvs(kvs, request, budget)
    elif has_next_page and not isinstance(source, Unexpired):
        _cache_count_for_next_page(reader, request, kvs, count)

    more = 0 < request.limit < len(kvs)
    if more:
        del kvs[request.limit :]
    if request.keys_only and request.sort_target == RangeRequest.VALUE:  # the sort needed the values until now
        for position, kv in enumerate(kvs):
            kvs[position] = without_value(kv)
            await budget.pause_if_spent()
    return RangeResult(kvs, count, more)


def _fetch_max(request: RangeRequest) -> int:
    """Return how many keys must be read, or _FETCH_ALL. One key beyond the limit shows that there are more."""
    if request.limit <= 0 or has_filters(request):
        return _FETCH_ALL
    # As in etcd (rangeLimit), if a sort target is given without a sort order, the limit is applied before sorting.
    if request.sort_order != RangeRequest.NONE and needs_sort(request):
        return _FETCH_ALL
    return request.limit + 1


async def _read_kvs(
    reader: Reader, request: RangeRequest, source: Source, fetch_max: int, meter: Meter, budget: Budget
) -> tuple[list[bytes], int]:
    """Return the KeyValues that may belong in the response, and the number of keys that were read to find them."""
    kvs: list[bytes] = []
    if request.count_only:
        return kvs, 0

    cost_per_key = 2 if needs_sort(request) else 1
    keys_read = 0
    bytes_since_trim = 0
    lookahead = Lookahead(reader, request, source, fetch_max)
    await lookahead.advance([])  # prefetches the values of the first step
    while not source.ended:
        keys_needed = _CHUNK if fetch_max == _FETCH_ALL else fetch_max - len(kvs)
        if keys_needed <= 0:
            break
        chunk = source.kvs(min(keys_needed, _CHUNK))
        if not source.ended:
            await lookahead.advance(chunk)
        keys_read += len(chunk)
        size = sum(map(len, chunk))
        meter.examine(len(chunk) * cost_per_key + source.wasted_rows, size)

        chunk = _apply_filters(request, chunk)
        meter.keep(chunk)
        kvs += chunk

        bytes_since_trim += size
        is_far_beyond_limit = request.limit > 0 and len(kvs) > 2 * (request.limit + 1)
        if is_far_beyond_limit and bytes_since_trim > _TRIM_BYTES:
            meter.discard(kvs)
            kvs = await sorted_kvs(kvs, request, budget)  # keeps only the first `limit` + 1
            meter.keep(kvs)
            bytes_since_trim = 0
        await budget.pause_if_spent()
    return kvs, keys_read


def _apply_filters(request: RangeRequest, kvs: list[bytes]) -> list[bytes]:
    """Apply the request's filters, and drop the values if neither the response nor the sort needs them."""
    if has_filters(request):
        kvs = [kv for kv in kvs if _passes_filters(request, kv)]
    if request.keys_only and request.sort_target != RangeRequest.VALUE:
        kvs = [without_value(kv) for kv in kvs]
    return kvs


def _cache_count_for_next_page(reader: Reader, request: RangeRequest, kvs: list[bytes], count: int) -> None:
    """Remember the count for the next page. `kvs` has this page's KeyValues and the first one after the page."""
    if isinstance(reader, ReadView):
        revision = request.revision if request.revision > 0 else reader.latest_revision
        _, high = _interval(request)
        left = count - request.limit
        reader.page_counts.add(PageEnd(revision, high, last_key=key_of(kvs[-2]), next_key=key_of(kvs[-1]), left=left))


async def count_keys(store: MvccStore) -> int:
    """Count all keys. The store counts in time slices, so that other requests can run, and caches the result."""
    with store.view() as view:
        # With an explicit revision, the range does not check each key's TTL.
        request = RangeRequest(key=b"\0", range_end=b"\0", count_only=True, revision=view.current_revision)
        return (await range_(view, request)).count


async def response_parts(header: bytes, result: RangeResult, budget: Budget) -> list[bytes]:
    """Encode a RangeResponse in time slices, as parts to be concatenated. This empties `result.kvs`."""
    parts: list[bytes] = []
    kvs: list[bytes] = []
    size = 0
    result.kvs.reverse()  # so that popping takes them in order, and frees them as the parts are encoded
    while result.kvs:
        kv = result.kvs.pop()
        kvs.append(kv)
        size += len(kv)
        if size >= _PART_BYTES:
            # Default values are not encoded, so only the last part has the fields `count` and `more`.
            parts.append(range_response(header, kvs, count=0, more=False))
            header = b""  # only the first part has the header
            kvs = []
            size = 0
            await budget.pause_if_spent()
    parts.append(range_response(header, kvs, result.count, result.more))
    return parts


async def count_rest(source: Source, meter: Meter, budget: Budget) -> int:
    """Count the keys that the source has not returned yet."""
    count = 0
    while not source.ended:
        counted = source.count(_CHUNK)
        count += counted
        meter.examine(counted + source.wasted_rows, source.counted_bytes)
        await budget.pause_if_spent()
    return count


async def _open_source(
    reader: Reader, request: RangeRequest, leaves_keys_unread: bool, meter: Meter, budget: Budget
) -> tuple[Source, int | None]:
    """Return a Source for the range's keys, and the total count if it is known without reading them.

    A response always has the total count. If only some keys are read, counting the rest would be most of the work. So
    the count of live keys comes from the store's cache, which is filled here if necessary. At a past revision, the
    count is known only if this request asks for the page after one that was served before.
    """
    low, high = _interval(request)
    # A txn's range must be charged the same in its dry run as when it is applied, so both read it in the same way.
    needs_fixed_cost = meter.has_allowance
    source = source_of(reader, low, high, request.revision, may_rewind=not needs_fixed_cost)
    # Keys that have expired but are not deleted yet are left out, unless the request names a revision. `count_expired`
    # returns None if counting these keys would need a long scan.
    expired_count = 0 if request.revision > 0 else reader.count_expired(low, high)

    count: int | None = None
    if isinstance(source, Latest) and expired_count is not None:
        needs_last_keys = _needs_only_last_keys(request) and not needs_fixed_cost
        needs_count = leaves_keys_unread or needs_last_keys
        stored_count = reader.count_latest(low, high)  # None unless the count is cached
        if stored_count is None and needs_count:
            stored_count = await _count_and_cache(reader, request, budget)
        if stored_count is not None:
            count = stored_count - expired_count
            if needs_last_keys:
                # Read only the end of the range: the page, one key beyond it, and any expired keys among these.
                start = await _start_of_last_keys(reader, low, high, request.limit + 1 + expired_count, budget)
                source = Latest(reader, start, high)
    elif isinstance(reader, ReadView):
        count = reader.page_counts.count(request.revision, low, high)  # known if this continues a listing

    if expired_count != 0:  # None means that the number is unknown
        source = Unexpired(source, reader)
    return source, count


def _needs_only_last_keys(request: RangeRequest) -> bool:
    """Whether the request asks for a page in descending key order, which lies at the end of the range."""
    is_reversed = request.sort_order == RangeRequest.DESCEND and request.sort_target == RangeRequest.KEY
    return is_reversed and request.limit > 0 and not has_filters(request)


async def _start_of_last_keys(reader: Reader, low: bytes, high: bytes | None, count: int, budget: Budget) -> bytes:
    """Return a key at which a scan can start and still include the last `count` live keys of [low, high)."""
    if not isinstance(reader, ReadView) or reader.may_hide(low, high):
        return low
    scan = reader.scan_back(*schema.latest_rows(low, high))
    while count:
        rows = scan.keys(min(count, _CHUNK))
        if not rows:
            break
        low = rows[-1].removeprefix(schema.LATEST)
        count -= len(rows)
        await budget.pause_if_spent()
    return low


async def _count_and_cache(reader: Reader, request: RangeRequest, budget: Budget) -> int | None:
    """Count the range's keys, and cache the counts. Returns None if they cannot be cached; the caller then counts."""
    counts = reader.begin_counts(*_interval(request))
    if counts is None:
        return None
    scan = reader.scan(*schema.latest_rows(*_interval(request)))
    count = 0
    try:
        while rows := scan.keys(_CHUNK):
            counts.walked(rows)
            count += len(rows)
            await budget.pause_if_spent()
    finally:
        counts.end(count if scan.done else 0)  # 0 says that the scan was abandoned
    return count


def has_filters(request: RangeRequest) -> bool:
    return bool(
        request.max_mod_revision
        or request.min_mod_revision
        or request.max_create_revision
        or request.min_create_revision
    )


def _passes_filters(request: RangeRequest, kv: bytes) -> bool:
    """Whether the KeyValue passes the request's revision filters. Bounds are inclusive, and 0 means unbounded."""
    message = KeyValue.FromString(kv)
    if not _is_within(message.mod_revision, request.min_mod_revision, request.max_mod_revision):
        return False
    return _is_within(message.create_revision, request.min_create_revision, request.max_create_revision)


def _is_within(revision: int, lowest: int, highest: int) -> bool:
    if highest and revision > highest:
        return False
    return revision >= lowest
