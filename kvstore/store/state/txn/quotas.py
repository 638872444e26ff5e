"""Refuses a txn that would take a prefix above its quota, before the txn changes anything.

Only the net effect counts, and only where it is growth. So a txn may replace one key by another in a full prefix, and
a prefix that is above its quota can always shrink.

New messages of a topic are also refused while its backlog is above the limit (operations/retention/meter.py).
"""

from typing import Final

from kvstore.common.reserved import TOPIC_KEYS
from kvstore.common.transactions import AnyOp
from kvstore.store.state.draining import acknowledges_message
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.quotas import QuotaChanges, stored_bytes
from kvstore.store.state.mvcc.reads.meter import Allowance
from kvstore.store.state.prefix_quotas import Growth, backlog_limit, is_backlog_full, refusal
from kvstore.store.state.txn.net_writes import NetWrites, net_writes

_CHUNK: Final = 256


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
    written = {op.request_put.key for op in ops if op.HasField("request_put")} | counters.keys()
    _check_backlogs(group, quotas, ops, written, completed_queue)

    writes = net_writes(group, ops, written, counters)
    growths: dict[bytes, Growth] = {}  # by prefix
    budget = group.budget()
    for key, size in writes.value_sizes.items():
        _add_put(group, quotas, growths, key, size)
        await budget.pause_if_spent()

    for prefix, growth in growths.items():
        if growth.exceeded_limit():
            # The txn's deletes may make room. They are read only now, because that is costly.
            await _subtract_deleted(group, growth, prefix, writes, allowance)
            if limit := growth.exceeded_limit():
                raise refusal(quotas, limit)


def check_records(group: WriteGroup, records: list[bytes]) -> None:
    """Refuse the records of compared topics only if they would take a usage beyond twice its limit.

    At the limit itself, a team's full quota would stop the other teams that only read its topics.
    """
    quotas = group.quotas
    if quotas is None:
        return
    growths: dict[bytes, Growth] = {}
    for record in records:
        _add_put(group, quotas, growths, record, 0)
    for growth in growths.values():
        if limit := growth.exceeded_limit(factor=2):
            raise refusal(quotas, limit)


def _check_backlogs(
    group: WriteGroup, quotas: QuotaChanges, ops: list[AnyOp], written: set[bytes], completed_queue: str | None
) -> None:
    """Refuse to add a message to a full backlog, unless the txn also acknowledges one."""
    prefixes: set[bytes] = set()
    for key in written:
        if key.startswith(TOPIC_KEYS):
            prefixes.update(quotas.covering(key))
    for prefix in sorted(prefixes):
        quota = quotas.quota(prefix)
        if is_backlog_full(quota) and not acknowledges_message(group, prefix, ops, completed_queue):
            raise refusal(quotas, backlog_limit(quota))


def _add_put(group: WriteGroup, quotas: QuotaChanges, growths: dict[bytes, Growth], key: bytes, size: int) -> None:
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
            growths[prefix] = Growth(quotas, prefix)
        if prev is None:
            growths[prefix].keys += 1
        growths[prefix].size += added


async def _subtract_deleted(
    group: WriteGroup, growth: Growth, prefix: bytes, writes: NetWrites, allowance: Allowance
) -> None:
    """Subtract the keys that the request deletes from `growth`. Stops reading as soon as the request fits."""
    budget = group.budget()
    for low, high in writes.deleted.under(prefix):
        scan = group.scan_latest(low, high)
        while not scan.done:
            for row, kv in scan.rows(_CHUNK):
                # Charge each key separately. Chunk sizes may differ between members, but all members must reach the
                # limit at the same key.
                allowance.charge(keys=1, size=len(kv))
                if row.removeprefix(schema.LATEST) not in writes.value_sizes:
                    growth.keys -= 1
                    growth.size -= stored_bytes(kv)
                    if not growth.exceeded_limit():
                        return
            await budget.pause_if_spent()
