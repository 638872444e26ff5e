"""The net effect of a txn's operations on the usage of quotas: the keys that it leaves written, and those it deletes.

For example, `put a, put b, delete [b, d)` leaves only `a` written, and deletes [b, d).

An ordered subscriber's *progress* is left out: the puts of its offset, its lock and its attempt counter. They are
exempt from quotas, so that the subscriber can drain its backlog. `_is_exempt` has the one exception.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple, final

from kvstore.common import levels
from kvstore.common.key_ranges import range_bounds
from kvstore.common.reserved import SUBSCRIPTION_KEYS
from kvstore.common.transactions import AnyOp, AnyPut
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.pb.quota_pb2 import PrefixQuota
from kvstore.store.state.draining import OFFSET_BYTES_MAX, is_progress
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.overlay import add_interval, covers
from kvstore.store.state.mvcc.reader import NOTHING_EXPIRED
from kvstore.store.state.prefix_quotas import prefix_bounds

_PROGRESS_MARGIN_BYTES: Final = 256 << 10  # leaves room for a subscriber's progress even under a tiny quota


@final
class KeyIntervals:
    """A set of intervals [low, high) of keys. A `high` of None means that there is no upper bound."""

    def __init__(self) -> None:
        # low, high, low, high, ... as row keys (schema.LATEST + key). An open end is a row key beyond that prefix.
        self._bounds: list[bytes] = []

    def add(self, low: bytes, high: bytes | None) -> None:
        add_interval(self._bounds, *schema.latest_rows(low, high))

    def __contains__(self, key: bytes) -> bool:
        return covers(self._bounds, schema.LATEST + key)

    def under(self, prefix: bytes) -> Iterable[tuple[bytes, bytes | None]]:
        """Yield the parts of the intervals that lie under a prefix."""
        first_row, end_row = schema.latest_rows(*prefix_bounds(prefix))
        for at in range(0, len(self._bounds), 2):
            low_row = max(self._bounds[at], first_row)
            high_row = min(self._bounds[at + 1], end_row)
            if low_row < high_row:
                has_upper_bound = high_row.startswith(schema.LATEST)
                high = high_row.removeprefix(schema.LATEST) if has_upper_bound else None
                yield low_row.removeprefix(schema.LATEST), high


class NetWrites(NamedTuple):
    value_sizes: dict[bytes, int]  # of the keys that the txn leaves written
    deleted: KeyIntervals


def net_writes(group: WriteGroup, ops: list[AnyOp], written: set[bytes], counters: dict[bytes, bytes]) -> NetWrites:
    """Return what the operations leave written and deleted.

    `written` has all keys that they put or increment, and `counters` the values of the increments.
    """
    value_sizes: dict[bytes, int] = {}
    deleted = KeyIntervals()
    # Go backwards, so that `deleted` has the deletes that come after each put.
    for op in reversed(ops):
        if op.HasField("request_delete_range"):
            delete = op.request_delete_range
            if delete.range_end or _may_free_key(group, delete.key, written):
                deleted.add(*range_bounds(delete.key, delete.range_end))
        elif op.HasField("request_put"):
            put = op.request_put
            if _is_exempt(group, put) or put.ignore_value:  # a put that keeps the value does not change its size
                continue
            if put.key not in deleted:
                value_sizes[put.key] = len(put.value)
        elif isinstance(op, KeysOp):
            key = op.request_increment.key  # empty unless the operation is an increment
            if key and key not in deleted:
                value_sizes[key] = len(counters[key])
    return NetWrites(value_sizes, deleted)


def _may_free_key(group: WriteGroup, key: bytes, written: set[bytes]) -> bool:
    """Whether deleting a single key can free some of the quota. Deleting an expired key does nothing."""
    if key in written or group.expired_until() == NOTHING_EXPIRED:
        return True
    return group.get_unexpired(key) is not None


def _is_exempt(group: WriteGroup, put: AnyPut) -> bool:
    """A subscriber's offset is always exempt. Its lock and attempt counter are, until their quota is far exceeded."""
    # `store.quotas` is the committed table. `group.quotas` adds the pending changes, and is None without any quota.
    if not is_progress(group.store.quotas, group.feature_level, put):
        return False
    if group.quotas is None or group.feature_level < levels.TASK_INDEX:
        return True  # older feature levels exempt all progress
    is_offset = not put.lease and len(put.value) <= OFFSET_BYTES_MAX
    if is_offset:
        return True
    for prefix in group.quotas.covering(put.key):
        if prefix.startswith(SUBSCRIPTION_KEYS) and _is_far_exceeded(group.quotas.quota(prefix)):
            return False
    return True


def _is_far_exceeded(quota: PrefixQuota) -> bool:
    return quota.max_bytes > 0 and quota.used_bytes > 2 * quota.max_bytes + _PROGRESS_MARGIN_BYTES
