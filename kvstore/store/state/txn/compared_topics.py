"""Records that a write has compared a key of a topic, as `expected` does. A full store then keeps the topic's keys.

The record is an ordinary key beside the topic (common/queues/topics.py), so backups, hashes and quotas cover it.

Only a txn that writes counts. One whose comparison fails must create no revision, and the deletions of a full store
compare keys themselves (queues/space/topic_keys.py).
"""

from typing import Final

from kvstore.common import levels
from kvstore.common.queues.topics import compared_key
from kvstore.common.reserved import TOPIC_KEYS
from kvstore.common.transactions import AnyOp, AnyTxn
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.txn.duplicate_keys import written_key

_NO_LEASE: Final = 0


def is_first_comparison(group: WriteGroup, key: bytes) -> bool:
    """Whether the key belongs to a topic that has no such record yet."""
    if not key.startswith(TOPIC_KEYS) or group.feature_level < levels.NO_EVICTION:
        return False
    record = compared_key(key)
    return bool(record) and group.get_latest(record) is None


def record_comparisons(group: WriteGroup, request: AnyTxn, ops: list[AnyOp]) -> None:
    """Call this once the txn has run the operations `ops`."""
    for key in _compared_keys(request):
        if is_first_comparison(group, key):
            if not any(map(written_key, ops)):
                return
            group.put(compared_key(key), b"", _NO_LEASE, None)


def _compared_keys(request: AnyTxn) -> list[bytes]:
    keys = [compare.key for compare in request.compare[:]]
    for branch in (request.success, request.failure):
        for op in branch[:]:
            if op.HasField("request_txn"):
                keys += _compared_keys(op.request_txn)
    return keys
