"""Refuses a request that would take a prefix above its quota, before the request changes anything.

Only the net effect counts, and only where it is growth. So a txn may replace one key by another in a full prefix, and
a prefix that is above its quota can always shrink.

New messages are also refused while the backlog is above the limit (server/space/meter.py). The quotas of
queues are in tasks/admission/quotas.py.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple, final

from kvstore import errors
from kvstore.common.key_ranges import range_bounds
from kvstore.common.offsets import offset_key
from kvstore.common.reserved import SUBSCRIPTION_KEYS, TOPIC_KEYS
from kvstore.common.transactions import AnyOp, AnyPut
from kvstore.mvcc import schema
from kvstore.mvcc.overlay import add_interval, covers
from kvstore.mvcc.quotas import QuotaChanges, stored_bytes
from kvstore.mvcc.reads.meter import Allowance
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.pb.quota_pb2 import PrefixQuota
from kvstore.state.draining import OFFSET_BYTES_MAX, acknowledges_message, is_progress

# A subscriber's lock and attempt counter are exempt from a quota until the prefix holds twice its limit plus this many
# bytes. The margin leaves room for those keys even under a tiny quota.
PROGRESS_BYTES_MIN: Final = 256 << 10
RETRY_MS: Final = 1000  # how soon a worker or a subscriber that waits for room should try again
_CHUNK: Final = 256


class Limit(NamedTuple):
    """A limit that a request exceeds, with the texts from which the error message is built."""

    prefix: bytes
    amount: str  # such as "100 keys"
    remedy: str  # how to make room


@final
class _Growth:
    """What a request adds to the usage of one prefix."""

    def __init__(self, quotas: QuotaChanges, prefix: bytes) -> None:
        self._quota = quotas.quota(prefix)
        self.keys = 0
        self.size = 0

    def exceeded_limit(self) -> str:
        """Return the limit that this growth exceeds, such as "100 keys", or "" if there is none."""
        quota = self._quota
        if self.keys > 0 and _exceeds(quota.used_keys + self.keys, quota.max_keys):
            return f"{quota.max_keys} keys"
        if self.size > 0 and _exceeds(quota.used_bytes + self.size, quota.max_bytes):
            return f"{quota.max_bytes} bytes"
        return ""


def _exceeds(usage: int, limit: int) -> bool:
    """Whether the usage is above the limit. A limit of 0 means that there is none."""
    return limit > 0 and usage > limit


def is_backlog_full(quota: PrefixQuota) -> bool:
    return _exceeds(quota.backlog_bytes, quota.max_bytes)


def check_new_offset(group: WriteGroup, name: str) -> None:
    """Raise KvError if a new subscription's offset key exceeds a quota. Later updates of the key are exempt."""
    quotas = group.quotas
    key = offset_key(name)
    if quotas is not None:
        for prefix in quotas.covering(key):
            growth = _Growth(quotas, prefix)
            growth.keys = 1
            growth.size = len(key) + OFFSET_BYTES_MAX
            if limit := growth.exceeded_limit():
                raise refusal(quotas, _key_limit(prefix, limit))


def prefix_bounds(prefix: bytes) -> tuple[bytes, bytes | None]:
    """Return the interval [low, high) of the keys that begin with `prefix`."""
    if not prefix.rstrip(b"\xff"):
        return prefix, None  # no key sorts after such a prefix, so there is no upper bound
    return prefix, schema.after(prefix)


async def check_txn(
    group: WriteGroup, ops: list[AnyOp], counters: dict[bytes, bytes], allowance: Allowance, completed_queue: str | None
) -> None:
    """Check the operations that a txn will run against the prefix quotas. Raises KvError.

    `counters` has the values that the txn's increments will write, by key. `allowance` is charged for the deleted keys
    that have to be read. `completed_queue` is the queue of the task or message that the txn completes, if any.
    """
    quotas = group.quotas
    if quotas is None:
        return
    written = {op.request_put.key for op in ops} | counters.keys()
    for prefix in _topic_prefixes(quotas, written):
        quota = quotas.quota(prefix)
        if is_backlog_full(quota) and not acknowledges_message(group, prefix, ops, completed_queue):
            raise refusal(quotas, backlog_limit(quota))

    puts, deleted = _net_writes(group, ops, written, counters)
    growths: dict[bytes, _Growth] = {}
    budget = group.budget()
    for key, value_bytes in puts.items():
        _add_put(group, quotas, growths, key, value_bytes)
        await budget.pause_if_spent()

    for prefix, growth in growths.items():
        if growth.exceeded_limit():
            # The txn's deletes may make room. They are read only now, because that is costly.
            await _subtract_deleted(group, growth, _within(deleted, prefix), puts, allowance)
            if limit := growth.exceeded_limit():
                raise refusal(quotas, _key_limit(prefix, limit))


def _topic_prefixes(quotas: QuotaChanges, keys: set[bytes]) -> list[bytes]:
    """Return the prefixes of the quotas that cover the messages among these keys."""
    prefixes: set[bytes] = set()
    for key in keys:
        if key.startswith(TOPIC_KEYS):
            prefixes.update(quotas.covering(key))
    return sorted(prefixes)


def _net_writes(
    group: WriteGroup, ops: list[AnyOp], written: set[bytes], counters: dict[bytes, bytes]
) -> tuple[dict[bytes, int], list[bytes]]:
    """Return the txn's net effect: the value size of each key that it leaves written, and the deleted intervals.

    The intervals are a flat list (low, high, low, high, ...) of row keys. A row key is schema.LATEST plus the key.
    """
    puts: dict[bytes, int] = {}
    deleted: list[bytes] = []
    # Go backwards, so that `deleted` has the deletes that come after each put.
    for op in reversed(ops):
        if op.HasField("request_delete_range"):
            key = op.request_delete_range.key
            range_end = op.request_delete_range.range_end
            if range_end or _may_free_key(group, key, written):
                add_interval(deleted, *schema.latest_rows(*range_bounds(key, range_end)))
        elif op.HasField("request_put"):
            put = op.request_put
            # A subscriber's offset, lock and attempt counter are exempt, so that it can always drain its backlog.
            if is_progress(group.store.quotas, group.feature_level, put) and not _has_lost_exemption(group, put):
                continue
            if not put.ignore_value and not covers(deleted, schema.LATEST + put.key):
                puts[put.key] = len(put.value)
        elif isinstance(op, KeysOp):
            key = op.request_increment.key
            if key and not covers(deleted, schema.LATEST + key):
                puts[key] = len(counters[key])
    return puts, deleted


def _may_free_key(group: WriteGroup, key: bytes, written: set[bytes]) -> bool:
    """Whether deleting a single key can free some of the quota. Deleting an expired key does nothing."""
    if key in written or not group.expired_until():
        return True
    return group.get_unexpired(key) is not None


def _has_lost_exemption(group: WriteGroup, put: AnyPut) -> bool:
    """Whether a put is a subscriber's lock or attempt counter under a prefix that holds over twice its quota."""
    if group.quotas is None or group.feature_level < schema.LEVEL_TASK_INDEX:
        return False
    is_offset = not put.lease and len(put.value) <= OFFSET_BYTES_MAX
    if is_offset:
        return False
    for prefix in group.quotas.covering(put.key):
        if prefix.startswith(SUBSCRIPTION_KEYS):
            quota = group.quotas.quota(prefix)
            if _exceeds(quota.used_bytes - PROGRESS_BYTES_MIN, 2 * quota.max_bytes):
                return True
    return False


def _add_put(group: WriteGroup, quotas: QuotaChanges, growths: dict[bytes, _Growth], key: bytes, size: int) -> None:
    """Charge a put with a value of `size` bytes to every prefix quota that covers the key."""
    prefixes = quotas.covering(key)
    if not prefixes:
        return
    prev = group.get_latest(key)
    added = len(key) + size
    if prev is not None:
        added -= stored_bytes(prev)

    for prefix in prefixes:
        if prefix not in growths:
            growths[prefix] = _Growth(quotas, prefix)
        if prev is None:
            growths[prefix].keys += 1
        growths[prefix].size += added


def _within(intervals: list[bytes], prefix: bytes) -> Iterable[tuple[bytes, bytes | None]]:
    """Yield the parts of the intervals that lie under a prefix, as bounds of keys."""
    first, end = schema.latest_rows(*prefix_bounds(prefix))
    for at in range(0, len(intervals), 2):
        low = max(intervals[at], first)
        high = min(intervals[at + 1], end)
        if low < high:
            high_key = high.removeprefix(schema.LATEST) if high.startswith(schema.LATEST) else None
            yield low.removeprefix(schema.LATEST), high_key


async def _subtract_deleted(
    group: WriteGroup,
    growth: _Growth,
    intervals: Iterable[tuple[bytes, bytes | None]],
    puts: dict[bytes, int],
    allowance: Allowance,
) -> None:
    """Subtract the keys that the request deletes from `growth`. Stops reading as soon as the request fits."""
    budget = group.budget()
    for low, high in intervals:
        scan = group.scan_latest(low, high)
        while not scan.done:
            for row, kv in scan.rows(_CHUNK):
                # Charge each key separately. Chunk sizes may differ between members, but all members must reach the
                # limit at the same key.
                allowance.charge(keys=1, size=len(kv))
                if row.removeprefix(schema.LATEST) not in puts:
                    growth.keys -= 1
                    growth.size -= stored_bytes(kv)
                    if not growth.exceeded_limit():
                        return
            await budget.pause_if_spent()


def _key_limit(prefix: bytes, amount: str) -> Limit:
    if prefix.startswith(TOPIC_KEYS):
        return Limit(prefix, amount, "delete keys, set a topic limit")
    return Limit(prefix, amount, "delete keys")


def backlog_limit(quota: PrefixQuota) -> Limit:
    if quota.prefix.startswith(TOPIC_KEYS):
        remedy = "let the subscriptions catch up, delete unused ones"
    elif quota.prefix.startswith(SUBSCRIPTION_KEYS):
        remedy = "delete dead letters or subscriptions"
    else:
        remedy = "run or cancel tasks, delete dead letters"
    return Limit(quota.prefix, f"a backlog of {quota.max_bytes} bytes", remedy)


def refusal(quotas: QuotaChanges, limit: Limit) -> errors.KvError:
    """Count a refusal, and return its error."""
    quotas.count_refusal(limit.prefix)
    reason = f"{shown_prefix(limit.prefix)} may hold {limit.amount}"
    return errors.quota_exceeded(f"{reason}; {limit.remedy}, or raise the quota")


def shown_prefix(prefix: bytes) -> str:
    return f'prefix "{prefix.decode(errors="backslashreplace")}"'
