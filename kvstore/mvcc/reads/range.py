"""Range: the keys of an interval, now or at an old revision, with etcd's options.

As at etcd (server/etcdserver/txn/range.go), keys are first read, then filtered by their revisions, sorted, and cut to
the limit. `count` is that of the whole interval, whatever the limit and the filters are. So a range with a limit still
has to count the rest, but without reading the values.

`range_point` for one key and `range_small` for a few keys return at once. `range_` does everything else, in slices, on
a view.
"""

from collections.abc import Iterator
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Any, Final, final

from kvstore import errors
from kvstore.common.key_ranges import range_bounds
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import key_of, range_response, without_value
from kvstore.mvcc.reads.lookahead import Lookahead
from kvstore.mvcc.reads.meter import Meter, unmetered
from kvstore.mvcc.reads.page_counts import PageEnd
from kvstore.mvcc.reads.past import source_of
from kvstore.mvcc.reads.sources import Latest, Source, Unexpired
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import MvccStore, Reader, ReadView
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeRequest

_CHUNK: Final = 256
_CHUNK_BYTES: Final = 256 << 10  # the bytes of values that are read in one step
# The size of one part of a response. Small parts let the allocator reuse the memory of already encoded KeyValues.
_PART_BYTES: Final = 64 << 10
_SORT_RUN: Final = 2048  # keys that are sorted in one step, which takes about 2 ms
_PRUNE_BYTES: Final = 4 << 20  # after every this many bytes read, a range discards the keys beyond its limit
SMALL_ROWS: Final = 128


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
    return RangeResult([], 0, False) if kv is None else RangeResult([kv], 1, False)


def range_small(store: MvccStore, request: RangeRequest) -> RangeResult | None:
    """Return the result if it is cheap to compute. If this returns None, call `range_` on a view instead."""
    if request.revision > 0 or request.sort_order or request.sort_target or has_filters(request):
        return None
    if not request.range_end:
        result = range_point(store, request.key)
    elif store.may_hide(*_interval(request)) or store.count_expired(*_interval(request)) != 0:
        return None
    elif request.count_only and (count := store.count_latest(*_interval(request))) is not None:
        return RangeResult([], count, False)
    else:
        page = _small_page(store, request)
        if page is None:
            return None
        result = page
    if request.count_only:
        return RangeResult([], result.count, False)
    if request.keys_only:
        result.kvs = [without_value(kv) for kv in result.kvs]
    return result


def _small_page(store: MvccStore, request: RangeRequest) -> RangeResult | None:
    """Return the first `limit` keys of a range, provided that the page is small and the range is cheap to count."""
    limit = request.limit
    scan = store.scan(*schema.latest_rows(*_interval(request)))
    rows = scan.rows(limit if 0 < limit < SMALL_ROWS else SMALL_ROWS)
    count: int | None = len(rows)
    if not scan.done:
        if not 0 < limit == len(rows):
            return None
        count = limit + len(scan.keys(SMALL_ROWS))
        if not scan.done:
            count = store.count_latest(*_interval(request))
    return None if count is None else RangeResult([kv for _, kv in rows], count, len(rows) < count)


def _interval(request: RangeRequest) -> tuple[bytes, bytes | None]:
    return range_bounds(request.key, request.range_end)


async def range_(reader: Reader, request: RangeRequest, meter: Meter | None = None) -> RangeResult:
    """Read a range. Raises FUTURE_REVISION, COMPACTED or the meter's errors. The caller handles `serializable`."""
    meter = meter or unmetered()
    check_revision(reader, request.revision)
    budget = reader.budget()
    filtered = has_filters(request)
    descending = request.sort_order == RangeRequest.DESCEND
    # A sort target without a sort order implies ascending. Keys are read in ascending order, so that needs no sort.
    sorts = bool(descending or request.sort_target)
    limit = max(request.limit, 0)
    # As in etcd (rangeLimit), if a sort target is given without a sort order, the limit is applied before sorting.
    everything = filtered or not limit or (sorts and request.sort_order != RangeRequest.NONE)
    fetch_max = 0 if everything else limit + 1
    source, known = await _open(reader, request, request.count_only or fetch_max > 0, meter, budget)
    strips_early = request.keys_only and request.sort_target != RangeRequest.VALUE
    kvs: list[bytes] = []
    count = unpruned_bytes = 0
    lookahead = Lookahead(reader, request, source, fetch_max)
    await lookahead.advance([])
    while not request.count_only and not source.ended and (not fetch_max or len(kvs) < fetch_max):
        chunk = source.kvs(min(_CHUNK, fetch_max - len(kvs)) if fetch_max else _CHUNK)
        if not source.ended:
            await lookahead.advance(chunk)
        count += len(chunk)
        size = sum(map(len, chunk))
        meter.examine(len(chunk) * (2 if sorts else 1) + source.passed_over, size)
        if filtered:
            chunk = [kv for kv in chunk if _passes(request, kv)]
        if strips_early:
            chunk = [without_value(kv) for kv in chunk]
        meter.keep(chunk)
        kvs += chunk
        unpruned_bytes += size
        if limit and unpruned_bytes > _PRUNE_BYTES and len(kvs) > 2 * (limit + 1):
            meter.discard(kvs)
            kvs = await _sorted(kvs, request.sort_target, descending, limit + 1, budget)
            meter.keep(kvs)
            unpruned_bytes = 0
        await budget.pause_if_spent()
    if known is None:
        known = count + await count_rest(source, meter, budget)
    else:
        # Charge for the unread keys too. Apply has no cached count and must scan them, and the cost should match.
        meter.examine(max(0, known - count), 0)
    if sorts:
        kvs = await _sorted(kvs, request.sort_target, descending, limit + 1 if limit else None, budget)
    elif len(kvs) == fetch_max > 0 and not isinstance(source, Unexpired):
        _note_page(reader, request, kvs, known)
    more = 0 < limit < len(kvs)
    if more:
        del kvs[limit:]
    if request.keys_only and not strips_early:
        for at, kv in enumerate(kvs):
            kvs[at] = without_value(kv)
            await budget.pause_if_spent()
    return RangeResult(kvs, known, more)


def _note_page(reader: Reader, request: RangeRequest, kvs: list[bytes], count: int) -> None:
    """Remember the count for the next page. `kvs` has this page's KeyValues and the first one after the page."""
    if isinstance(reader, ReadView):
        revision = request.revision if request.revision > 0 else reader.latest_revision
        high, left = _interval(request)[1], count - request.limit
        reader.page_counts.add(PageEnd(revision, high, key_of(kvs[-2]), key_of(kvs[-1]), left))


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
    result.kvs.reverse()
    while result.kvs:
        kv = result.kvs.pop()
        kvs.append(kv)
        size += len(kv)
        if size >= _PART_BYTES:
            parts.append(range_response(header, kvs, 0, False))
            header, kvs, size = b"", [], 0
            await budget.pause_if_spent()
    parts.append(range_response(header, kvs, result.count, result.more))
    return parts


async def count_rest(source: Source, meter: Meter, budget: Budget) -> int:
    """Count the keys that the source has not returned yet."""
    count = 0
    while not source.ended:
        passed = source.count(_CHUNK)
        count += passed
        meter.examine(passed + source.passed_over, source.counted_bytes)
        await budget.pause_if_spent()
    return count


async def _open(
    reader: Reader, request: RangeRequest, may_walk: bool, meter: Meter, budget: Budget
) -> tuple[Source, int | None]:
    """Return a Source for the range's keys, and the total count if it is known without reading them."""
    low, high = _interval(request)
    as_in_apply = meter.has_allowance  # the dry run of a txn must be charged what apply will be
    source = source_of(reader, low, high, request.revision, may_rewind=not as_in_apply)
    expired = 0 if request.revision > 0 else reader.count_expired(low, high)
    known: int | None = None
    if isinstance(source, Latest) and expired is not None:
        needs_last_keys = _needs_only_last_keys(request) and not as_in_apply
        stored = reader.count_latest(low, high)
        if stored is None and (may_walk or needs_last_keys):
            stored = await _walk(reader, request, budget)
        known = None if stored is None else stored - expired
        if known is not None and needs_last_keys:
            start = await _start_of_last(reader, low, high, request.limit + 1 + expired, budget)
            source = Latest(reader, start, high)
    elif isinstance(reader, ReadView):
        known = reader.page_counts.count(request.revision, low, high)
    return source if expired == 0 else Unexpired(source, reader), known


def _needs_only_last_keys(request: RangeRequest) -> bool:
    is_reversed = request.sort_order == RangeRequest.DESCEND and request.sort_target == RangeRequest.KEY
    return is_reversed and request.limit > 0 and not has_filters(request)


async def _start_of_last(reader: Reader, low: bytes, high: bytes | None, count: int, budget: Budget) -> bytes:
    """Return a key from which on [low, high) has at least `count` live keys, or all of its keys."""
    if not isinstance(reader, ReadView) or reader.may_hide(low, high):
        return low
    scan = reader.scan_back(*schema.latest_rows(low, high))
    while count and (rows := scan.keys(min(count, _CHUNK))):
        low = rows[-1][1:]
        count -= len(rows)
        await budget.pause_if_spent()
    return low


async def _walk(reader: Reader, request: RangeRequest, budget: Budget) -> int | None:
    """Count the range's keys, and cache the counts. Returns None if they cannot be cached; the caller then counts."""
    counts = reader.begin_counts(*_interval(request))
    if counts is None:
        return None
    scan = reader.scan(*schema.latest_rows(*_interval(request)))
    passed = 0
    try:
        while rows := scan.keys(_CHUNK):
            counts.walked(rows)
            passed += len(rows)
            await budget.pause_if_spent()
    finally:
        counts.end(passed if scan.done else 0)
    return passed


def has_filters(request: RangeRequest) -> bool:
    return bool(
        request.max_mod_revision
        or request.min_mod_revision
        or request.max_create_revision
        or request.min_create_revision
    )


def _passes(request: RangeRequest, kv: bytes) -> bool:
    """Whether the KeyValue passes the request's revision filters. Bounds are inclusive, and 0 means unbounded."""
    message = KeyValue.FromString(kv)
    mod, create = message.mod_revision, message.create_revision
    return not (
        (request.max_mod_revision and mod > request.max_mod_revision)
        or (request.min_mod_revision and mod < request.min_mod_revision)
        or (request.max_create_revision and create > request.max_create_revision)
        or (request.min_create_revision and create < request.min_create_revision)
    )


_SORT_FIELDS: Final = {
    RangeRequest.KEY: "key",
    RangeRequest.VERSION: "version",
    RangeRequest.CREATE: "create_revision",
    RangeRequest.MOD: "mod_revision",
    RangeRequest.VALUE: "value",
}


async def _sorted(kvs: list[bytes], target: int, descending: bool, limit: int | None, budget: Budget) -> list[bytes]:
    """Sort in runs and merge the runs, so that no step takes long. Ties stay in key order."""
    name = _SORT_FIELDS[RangeRequest.SortTarget.ValueType(target)]
    by_key = itemgetter(0)
    runs: list[list[tuple[Any, bytes]]] = []
    for at in range(0, len(kvs), _SORT_RUN):
        run: list[tuple[Any, bytes]] = []
        for kv in kvs[at : at + _SORT_RUN]:
            run.append((getattr(KeyValue.FromString(kv), name), kv))
            if len(kv) >= _CHUNK_BYTES // 16:
                await budget.pause_if_spent()
        run.sort(key=by_key, reverse=descending)
        runs.append(run)
        await budget.pause_if_spent()
    # Free each run's tuples during the merge, because freeing a million at once would block the event loop.
    ordered = merge(*[_drain(run) for run in runs], key=by_key, reverse=descending)
    found: list[bytes] = []
    while limit is None or len(found) < limit:
        chunk = [kv for _, kv in islice(ordered, _CHUNK if limit is None else min(_CHUNK, limit - len(found)))]
        if not chunk:
            break
        found += chunk
        await budget.pause_if_spent()
    for run in runs:
        run.clear()
        await budget.pause_if_spent()
    return found


def _drain(run: list[tuple[Any, bytes]]) -> Iterator[tuple[Any, bytes]]:
    run.reverse()
    while run:
        yield run.pop()
