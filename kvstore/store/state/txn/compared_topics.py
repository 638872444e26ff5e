"""Records that a write has compared a key of a topic, as `expected` does. A full store then keeps the topic's keys.

The record is an ordinary key beside the topic (common/queues/topics.py), so backups, hashes and quotas cover it.

Only a txn that writes counts. One whose comparison fails must create no revision, and the deletions of a full store
compare keys themselves (queues/space/topic_keys.py).

Only a topic that has keys, or gets one from the txn, gets a record. A user who may only read a prefix of topics could
otherwise fill its quota, by comparing ever new names.
"""

from typing import Final

from kvstore.common import levels
from kvstore.common.queues.topics import compared_key, topic_prefix
from kvstore.common.reserved import TOPIC_KEYS
from kvstore.common.transactions import AnyOp, AnyTxn
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.entry_cost import SEEK_KEYS
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.reads.meter import Allowance
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.txn.duplicate_keys import written_key
from kvstore.store.state.txn.quotas import check_records

_NO_LEASE: Final = 0
_CHUNK_MAX: Final = 64


def is_first_comparison(group: WriteGroup, key: bytes) -> bool:
    """Whether the key belongs to a topic that has no such record yet."""
    if not key.startswith(TOPIC_KEYS) or group.feature_level < levels.NO_EVICTION:
        return False
    record = compared_key(key)
    return bool(record) and group.get_latest(record) is None


async def new_records(group: WriteGroup, request: AnyTxn, ops: list[AnyOp], allowance: Allowance) -> list[bytes]:
    """Return the records that the txn must write besides its operations `ops`. Raises KvError."""
    topics = {topic_prefix(key) for key in _compared_keys(request) if is_first_comparison(group, key)}
    if not topics:
        return []
    written = {key for op in ops if (key := written_key(op))}
    if not written:
        return []

    written_topics = {topic_prefix(key) for key in written}
    records = []
    budget = group.budget()
    for topic in sorted(topics):
        record = compared_key(topic)
        if record not in written and (topic in written_topics or await _has_keys(group, topic, allowance, budget)):
            records.append(record)
    check_records(group, records)
    return records


def write_records(group: WriteGroup, records: list[bytes]) -> None:
    for record in records:
        group.put(record, b"", _NO_LEASE, None)


async def _has_keys(group: WriteGroup, topic: bytes, allowance: Allowance, budget: Budget) -> bool:
    allowance.charge(keys=SEEK_KEYS, size=0)
    scan = group.scan_latest(topic, schema.after(topic))
    chunk_keys = 1  # it grows, since the rows of an ended lease yield no keys
    while not scan.done:
        await budget.pause_if_spent()
        if rows := scan.rows(chunk_keys):
            _, first = rows[0]
            allowance.charge(keys=1, size=len(first))  # chunks may differ between members, but the first key does not
            return True
        chunk_keys = min(2 * chunk_keys, _CHUNK_MAX)
    return False


def _compared_keys(request: AnyTxn) -> list[bytes]:
    keys = [compare.key for compare in request.compare[:]]
    for branch in (request.success, request.failure):
        for op in branch[:]:
            if op.HasField("request_txn"):
                keys += _compared_keys(op.request_txn)
    return keys
