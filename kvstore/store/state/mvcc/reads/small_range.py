"""The fast path of Range: reads of one key, or of a few keys at the newest revision, which finish without pausing.

A response always has the number of keys in the whole interval. So a page of 10 keys out of a million is small only if
that number is cached. In a request, a `limit` of 0 means no limit, and an empty `range_end` means one key.
"""

from typing import Final

from kvstore.common.key_ranges import range_bounds
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import without_values
from kvstore.store.state.mvcc.events import kv_at
from kvstore.store.state.mvcc.reader import Reader
from kvstore.store.state.mvcc.reads.range_options import has_filters
from kvstore.store.state.mvcc.reads.range_result import RangeResult
from kvstore.store.state.mvcc.scans import Scan
from kvstore.store.state.mvcc.store import MvccStore

SMALL_ROWS: Final = 128  # the most keys that `range_small` returns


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
    if has_filters(request):
        return None

    if request.revision > 0:
        result = _past_point(store, request)
    else:
        result = _small_interval(store, request) if request.range_end else range_point(store, request.key)
    if result is None:
        return None
    if request.count_only:
        return RangeResult([], result.count, more=False)
    if request.keys_only:
        result.kvs = without_values(result.kvs)
    return result


def _past_point(store: MvccStore, request: RangeRequest) -> RangeResult | None:
    if request.range_end or not store.compact_revision <= request.revision <= store.current_revision:
        return None
    kv = kv_at(store, request.key, request.revision)
    return RangeResult([], 0, False) if kv is None else RangeResult([kv], 1, False)


def _small_interval(store: MvccStore, request: RangeRequest) -> RangeResult | None:
    low, high = range_bounds(request.key, request.range_end)
    # The keys of a revoked lease and expired keys may still have rows, which only `range_` filters out.
    if store.may_have_stale_rows(low, high) or store.count_expired(low, high) != 0:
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
    if scan.done:
        return RangeResult(kvs, len(kvs), more=False)
    if len(kvs) != limit:
        return None  # the page is not complete

    keys_beyond_page = _count_if_few(scan)
    count = limit + keys_beyond_page if keys_beyond_page is not None else store.count_latest(low, high)
    if count is None:
        return None
    return RangeResult(kvs, count, more=len(kvs) < count)


def _count_if_few(scan: Scan) -> int | None:
    """Return how many keys the scan has left, or None if there are too many to count at once."""
    count = len(scan.keys(SMALL_ROWS))
    return count if scan.done else None
