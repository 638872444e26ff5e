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
from kvstore.state.draining import OFFSET_BYTES_MAX, drains, is_progress

PROGRESS_BYTES_MIN: Final = 256 << 10  # the progress of subscribers may exceed even a tiny quota by this much
RETRY_MS: Final = 1000  # how soon a worker or a subscriber that waits for room should try again
_CHUNK: Final = 256


class Limit(NamedTuple):
    """A limit that a request exceeds, in the words of its error."""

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

    def exceeded(self) -> str:
        """Return the limit that this growth exceeds, such as "100 keys", or "" if there is none."""
        quota = self._quota
        if self.keys > 0 and 0 < quota.max_keys < quota.used_keys + self.keys:
            return f"{quota.max_keys} keys"
        if self.size > 0 and 0 < quota.max_bytes < quota.used_bytes + self.size:
            return f"{quota.max_bytes} bytes"
        return ""


def is_backlog_full(quota: PrefixQuota) -> bool:
    return 0 < quota.max_bytes < quota.backlog_bytes


def check_new_offset(group: WriteGroup, name: str) -> None:
    """Raise KvError if a new subscription's offset key exceeds a quota. Later updates of the key are exempt."""
    quotas = group.quotas
    key = offset_key(name)
    if quotas is not None:
        for prefix in quotas.covering(key):
            growth = _Growth(quotas, prefix)
            growth.keys = 1
            growth.size = len(key) + OFFSET_BYTES_MAX
            if limit := growth.exceeded():
                raise refusal(quotas, _key_limit(prefix, limit))


def prefix_bounds(prefix: bytes) -> tuple[bytes, bytes | None]:
    """Return the interval [low, high) of the keys that begin with `prefix`."""
    return prefix, schema.after(prefix) if prefix.rstrip(b"\xff") else None


async def check_txn(
    group: WriteGroup, ops: list[AnyOp], counters: dict[bytes, bytes], allowance: Allowance, queue: str
) -> None:
    """Check the operations that a txn will run against the prefix quotas. Raises KvError.

    `counters` has the values that the txn's increments will write, by key. `allowance` is charged for the deleted keys
    that have to be read. `queue` is the queue of the task or message that the txn completes, if any.
    """
    quotas = group.quotas
    if quotas is None:
        return
    messages = [key for key in [*[op.request_put.key for op in ops], *counters] if key.startswith(TOPIC_KEYS)]
    for prefix in sorted({prefix for key in messages for prefix in quotas.covering(key)}):
        if is_backlog_full(quotas.quota(prefix)) and not drains(group, prefix, ops, queue):
            raise refusal(quotas, backlog_limit(quotas.quota(prefix)))
    puts, deleted = _net_writes(group, ops, counters)
    growths: dict[bytes, _Growth] = {}
    budget = group.budget()
    for key, value_bytes in puts.items():
        _add_put(group, quotas, growths, key, value_bytes)
        await budget.pause_if_spent()
    for prefix, growth in growths.items():
        if growth.exceeded():
            await _subtract_deleted(group, growth, _within(deleted, prefix), puts, allowance)
            if limit := growth.exceeded():
                raise refusal(quotas, _key_limit(prefix, limit))


def _net_writes(
    group: WriteGroup, ops: list[AnyOp], counters: dict[bytes, bytes]
) -> tuple[dict[bytes, int], list[bytes]]:
    """Return the txn's net effect: the value size of each key that it leaves written, and the deleted intervals."""
    written = {op.request_put.key for op in ops} | counters.keys()
    puts: dict[bytes, int] = {}
    deleted: list[bytes] = []
    for op in reversed(ops):
        if op.HasField("request_delete_range"):
            key = op.request_delete_range.key
            range_end = op.request_delete_range.range_end
            # Deleting a single expired key does nothing, so it frees none of the quota.
            if range_end or not group.expired_until() or key in written or group.get_unexpired(key) is not None:
                add_interval(deleted, *schema.latest_rows(*range_bounds(key, range_end)))
        elif op.HasField("request_put"):
            put = op.request_put
            if is_progress(group.store.quotas, group.feature_level, put) and not _is_overrun(group, put):
                continue
            if not put.ignore_value and not covers(deleted, schema.LATEST + put.key):
                puts[put.key] = len(put.value)
        elif isinstance(op, KeysOp) and (key := op.request_increment.key) and not covers(deleted, schema.LATEST + key):
            puts[key] = len(counters[key])
    return puts, deleted


def _is_overrun(group: WriteGroup, put: AnyPut) -> bool:
    """Whether a subscriber's lock or attempt counter is no longer exempt, because so many exceed a quota of theirs."""
    is_offset = not put.lease and len(put.value) <= OFFSET_BYTES_MAX
    if is_offset or group.quotas is None or group.feature_level < schema.LEVEL_TASK_INDEX:
        return False
    found = [group.quotas.quota(one) for one in group.quotas.covering(put.key) if one.startswith(SUBSCRIPTION_KEYS)]
    return any(one.max_bytes and one.used_bytes > 2 * one.max_bytes + PROGRESS_BYTES_MIN for one in found)


def _add_put(group: WriteGroup, quotas: QuotaChanges, growths: dict[bytes, _Growth], key: bytes, size: int) -> None:
    """Charge a put with a value of `size` bytes to every prefix quota that covers the key."""
    prefixes = quotas.covering(key)
    prev = group.get_latest(key) if prefixes else None
    added = len(key) + size - (0 if prev is None else stored_bytes(prev))
    for prefix in prefixes:
        if prefix not in growths:
            growths[prefix] = _Growth(quotas, prefix)
        growths[prefix].keys += 1 if prev is None else 0
        growths[prefix].size += added


def _within(intervals: list[bytes], prefix: bytes) -> Iterable[tuple[bytes, bytes | None]]:
    """Yield the parts of the intervals that lie under a prefix, as bounds of keys."""
    first, end = schema.latest_rows(*prefix_bounds(prefix))
    for at in range(0, len(intervals), 2):
        low = max(intervals[at], first)
        high = min(intervals[at + 1], end)
        if low < high:
            yield low[1:], high[1:] if high.startswith(schema.LATEST) else None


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
                allowance.charge(1, len(kv))  # charge key by key, since chunk sizes may differ between members
                if row[1:] not in puts:
                    growth.keys -= 1
                    growth.size -= stored_bytes(kv)
                    if not growth.exceeded():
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
