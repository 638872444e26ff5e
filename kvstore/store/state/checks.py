"""Checks of requests that do not depend on the state. They are made when a request arrives and again by apply.

The errors and their order are etcd's (api/v3rpc/key.go: checkRangeRequest, checkPutRequest, checkTxnRequest,
checkIntervals). The functions raise KvError.

The checks of a txn also count the stored values that it reads, which saves a second pass over its operations.

Apply does not limit the number of operations: --max-txn-ops is a setting of the member that the client is connected to,
and apply must not depend on settings.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from kvstore import errors
from kvstore.common.durations import DURATION_MS_MAX
from kvstore.common.queues.task_rules import SIGNAL_NAME_BYTES_MAX
from kvstore.common.reserved import is_internal
from kvstore.common.streams import STREAM_NAME_BYTES_MAX
from kvstore.common.transactions import AnyOp, AnyPut, AnyTxn, appends_in
from kvstore.common.urls import peer_url_problem, url_problem
from kvstore.errors import Code, KvError
from kvstore.pb.keys_pb2 import IncrementRequest, KeysOp, KeysPutRequest
from kvstore.pb.rpc_pb2 import (
    DeleteRangeRequest,
    RangeRequest,
)
from kvstore.store.state.txn.duplicate_keys import check_no_duplicate_keys

LEASE_TTL_MAX: Final = 9_000_000_000  # seconds, as in etcd
# Maximum number of operations per request, including nested ones. A large --max-txn-ops raises this limit.
ALL_OPS_MAX: Final = 20_000
PEER_URLS_MAX: Final = 64  # per member
URL_LENGTH_MAX: Final = 1024

BAD_TTL: Final = KvError(Code.INVALID_ARGUMENT, "kvstore: ttl_ms must be from 1 ms to 100 years")
TTL_AND_PERSIST: Final = KvError(Code.INVALID_ARGUMENT, "kvstore: give either ttl_ms or persist")
BAD_BOUNDS: Final = KvError(Code.INVALID_ARGUMENT, "kvstore: the minimum of an increment is above its maximum")
BAD_SIGNAL: Final = KvError(
    Code.INVALID_ARGUMENT, f"kvstore: a signal's name must have 1 to {SIGNAL_NAME_BYTES_MAX} bytes"
)
BAD_STREAM: Final = KvError(
    Code.INVALID_ARGUMENT,
    f"kvstore: a stream's name must have 1 to {STREAM_NAME_BYTES_MAX} bytes, "
    "and lie outside the keys of topics and subscriptions",
)

# A txn that reads this many values counts as costly, since each value may be as large as a whole request.
_COSTLY_READS: Final = 8
_UNBOUNDED_READS: Final = _COSTLY_READS  # one read of unknown size, such as a range, makes a txn costly by itself
_SORT_ORDERS: Final = frozenset(RangeRequest.SortOrder.values())
_SORT_TARGETS: Final = frozenset(RangeRequest.SortTarget.values())


def good_peer_urls(urls: Iterable[str], *, allow_unix: bool = False) -> list[str]:
    """Validate and sort peer URLs. As in etcd, there must be at least one, each like http://host:port."""
    peer_urls = sorted([url.strip() for url in urls])
    if not 0 < len(peer_urls) <= PEER_URLS_MAX:
        raise errors.MEMBER_BAD_URLS.fresh()
    find_problem = peer_url_problem if allow_unix else url_problem
    for url in peer_urls:
        if len(url) > URL_LENGTH_MAX or find_problem(url) or url.endswith("/"):
            raise errors.MEMBER_BAD_URLS.fresh()
    return peer_urls


def check_range(request: RangeRequest) -> None:
    if not request.key:
        raise errors.KEY_NOT_PROVIDED.fresh()
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_TARGETS:
        raise errors.INVALID_SORT_OPTION.fresh()


def check_put(request: AnyPut) -> None:
    if not request.key:
        raise errors.KEY_NOT_PROVIDED.fresh()
    if request.ignore_value and request.value:
        raise errors.VALUE_PROVIDED.fresh()
    if request.ignore_lease and request.lease:
        raise errors.LEASE_PROVIDED.fresh()


def check_delete_range(request: DeleteRangeRequest) -> None:
    if not request.key:
        raise errors.KEY_NOT_PROVIDED.fresh()


def check_txn(request: AnyTxn, max_ops: int | None) -> bool:
    """Validate a txn. Returns True if it may read a lot, so that its cost must be measured before it is proposed.

    max_ops: --max-txn-ops, which all levels of nesting share; None for no limit.
    """
    success: list[AnyOp] = list(request.success[:])  # a slice is much faster to iterate than protobuf's container
    failure: list[AnyOp] = list(request.failure[:])
    branches_with_several_ops = [branch for branch in (success, failure) if _has_several_ops(branch)]
    # Otherwise the txn has no nesting, and the limit on each of its lists already bounds the total.
    if branches_with_several_ops and max_ops is not None:
        check_total_op_count([request], max_ops)
    reads = _check_ops_and_count_reads(request, success, failure, max_ops)
    for branch in branches_with_several_ops:
        check_no_duplicate_keys(branch)
    return reads >= _COSTLY_READS


def _has_several_ops(branch: list[AnyOp]) -> bool:
    """Whether the branch has several operations, or a nested txn that may have. Only then can writes conflict."""
    if len(branch) == 1:
        return branch[0].HasField("request_txn")
    return len(branch) > 1


def _op_count(branch: Sequence[AnyOp]) -> int:
    """Count the operations of one level, where each event of an append is an operation."""
    count = len(branch)
    for append in appends_in(branch):
        count += max(0, len(append.events) - 1)
    return count


def all_ops_max(max_ops: int) -> int:
    # A txn without nesting may have `max_ops` in each of its three lists: compare, success and failure.
    return max(ALL_OPS_MAX, 3 * max_ops)


def check_total_op_count(txns: Sequence[AnyTxn], max_ops: int) -> None:
    """Limit the total number of compares and operations in a request, across all txns, levels and branches.

    `max_ops` applies only to each path through the nested txns. Without a total limit, just validating a deeply nested
    request could take seconds.
    """
    ops_left = all_ops_max(max_ops)
    unseen = list(txns)
    while unseen:
        txn = unseen.pop()
        ops_left -= len(txn.compare) + _op_count(txn.success) + _op_count(txn.failure)
        if ops_left < 0:
            raise errors.TOO_MANY_OPS.fresh()
        for branch in (txn.success, txn.failure):
            unseen += [op.request_txn for op in branch if op.HasField("request_txn")]


def _check_ops_and_count_reads(request: AnyTxn, success: list[AnyOp], failure: list[AnyOp], max_ops: int | None) -> int:
    """Check each operation by itself, at all levels, and count the reads as `check_op` does.

    The caller passes `success` and `failure`, since fetching them from the message again would be slow.
    """
    compares = request.compare[:]
    compare_count = len(compares)
    max_nested_ops = None
    if max_ops is not None:
        max_nested_ops = max_ops - max(compare_count, _op_count(success), _op_count(failure))
        if max_nested_ops < 0:
            raise errors.TOO_MANY_OPS.fresh()

    reads = compare_count
    for compare in compares:
        if not compare.key:
            raise errors.KEY_NOT_PROVIDED.fresh()
        if compare.range_end:
            reads += _UNBOUNDED_READS
    for op in success:
        reads += check_op(op, max_nested_ops)
    for op in failure:
        reads += check_op(op, max_nested_ops)
    return reads


def check_op(op: AnyOp, max_nested_ops: int | None) -> int:  # noqa: PLR0911
    """Check one operation of a txn. Returns how many stored values it reads.

    max_nested_ops: how many operations a nested txn may have; None for no limit.
    """
    kind = op.WhichOneof("request")
    if kind == "request_put":
        put = op.request_put
        if isinstance(put, KeysPutRequest) and put.ttl_ms:
            check_ttl(put.ttl_ms)
        keeps_value_or_lease = put.ignore_value or put.ignore_lease
        if keeps_value_or_lease or not put.key:  # no other put can be invalid, so the usual one saves this call
            check_put(put)
        if keeps_value_or_lease:
            return _UNBOUNDED_READS if put.ignore_value else 1  # a kept value is also written again
        return 1 if put.prev_kv else 0

    if kind == "request_range":
        check_range(op.request_range)
        return _UNBOUNDED_READS if op.request_range.range_end else 1

    if kind == "request_delete_range":
        delete = op.request_delete_range
        check_delete_range(delete)
        if not delete.prev_kv:
            return 0
        return _UNBOUNDED_READS if delete.range_end else 1

    if kind == "request_txn":
        nested = op.request_txn
        return _check_ops_and_count_reads(nested, list(nested.success), list(nested.failure), max_nested_ops)

    if kind is not None and isinstance(op, KeysOp):
        _check_keys_op(op, kind)
        return 1
    raise errors.KEY_NOT_FOUND.fresh()  # etcd's error for an empty operation


def check_ttl(ttl_ms: int) -> None:
    if not 0 < ttl_ms <= DURATION_MS_MAX:
        raise BAD_TTL.fresh()


def single_key(op: AnyOp) -> bytes:
    """Return the key of an increment, expire or time-to-live operation, or b"" for any other."""
    if not isinstance(op, KeysOp):
        return b""
    return op.request_increment.key or op.request_expire.key or op.request_time_to_live.key


def _check_keys_op(op: KeysOp, kind: str) -> None:
    """Check one of the operations that kvstore adds to etcd's."""
    if kind == "request_signal":
        # Only the name's length is checked, not whether it is printable. Apply repeats this check, and must not depend
        # on the Unicode tables of a member's Python.
        if not 0 < len(op.request_signal.name.encode()) <= SIGNAL_NAME_BYTES_MAX:
            raise BAD_SIGNAL.fresh()
        return

    if kind == "request_append":
        stream = op.request_append.stream
        if not 0 < len(stream) <= STREAM_NAME_BYTES_MAX or is_internal(stream + b"/"):
            raise BAD_STREAM.fresh()
        return

    if not single_key(op):
        raise errors.KEY_NOT_PROVIDED.fresh()
    if kind == "request_increment":
        _check_increment(op.request_increment)
    elif kind == "request_expire":
        # Exactly one of `persist` and `ttl_ms` must be given.
        if op.request_expire.persist == bool(op.request_expire.ttl_ms):
            raise TTL_AND_PERSIST.fresh()
        if op.request_expire.ttl_ms:
            check_ttl(op.request_expire.ttl_ms)


def _check_increment(request: IncrementRequest) -> None:
    if request.ttl_ms:
        check_ttl(request.ttl_ms)
    has_both_bounds = request.HasField("minimum") and request.HasField("maximum")
    if has_both_bounds and request.minimum > request.maximum:
        raise BAD_BOUNDS.fresh()
