"""What the options of a RangeRequest mean for reading: how many keys are needed, and which of them are kept.

For example, a `limit` of 10 needs only the first 11 keys. Together with `min_mod_revision` it needs all keys, since any
number of them may fail that filter. A `limit` of 0 means no limit, and a `kv` is an encoded KeyValue.
"""

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.state.mvcc.encoding import decoded, without_values
from kvstore.store.state.mvcc.reads.sorting import needs_sort


def keys_to_read(request: RangeRequest) -> int | None:
    """Return how many keys must be read, or None for all. One key beyond the limit shows that there are more."""
    if request.limit <= 0 or has_filters(request):
        return None
    # As in etcd (rangeLimit), if a sort target is given without a sort order, the limit is applied before sorting.
    if request.sort_order != RangeRequest.NONE and needs_sort(request):
        return None
    return request.limit + 1


def needs_only_last_keys(request: RangeRequest) -> bool:
    """Whether the request asks for a page in descending key order, which lies at the end of the range."""
    is_reversed = request.sort_order == RangeRequest.DESCEND and request.sort_target == RangeRequest.KEY
    return is_reversed and request.limit > 0 and not has_filters(request)


def has_filters(request: RangeRequest) -> bool:
    return bool(
        request.max_mod_revision
        or request.min_mod_revision
        or request.max_create_revision
        or request.min_create_revision
    )


def apply_filters(request: RangeRequest, kvs: list[bytes]) -> list[bytes]:
    """Apply the request's filters, and drop the values if neither the response nor the sort needs them."""
    if has_filters(request):
        kvs = [kv for kv, message in zip(kvs, decoded(kvs), strict=True) if _passes_filters(request, message)]
    if request.keys_only and request.sort_target != RangeRequest.VALUE:
        kvs = without_values(kvs)
    return kvs


def _passes_filters(request: RangeRequest, message: KeyValue) -> bool:
    """Whether the KeyValue passes the request's revision filters. Bounds are inclusive, and 0 means unbounded."""
    if not _is_within(message.mod_revision, request.min_mod_revision, request.max_mod_revision):
        return False
    return _is_within(message.create_revision, request.min_create_revision, request.max_create_revision)


def _is_within(revision: int, lowest: int, highest: int) -> bool:
    if highest and revision > highest:
        return False
    return revision >= lowest
