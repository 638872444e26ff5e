"""Deletes the topic keys with the oldest messages, in a nearly full store or for a topic's limits (retention.py).

The newest message of a key is its value, which no compaction releases. So a topic whose keys do not repeat would grow
without end. Deleting a key leaves its messages in the history, where subscriptions read them. These deletions have a
special author, by which subscriptions to topics recognise and skip them (common/topics.py).

Keys are not stored in order of age. A first pass therefore adds up their sizes by age, and a second pass deletes.
"""

from collections import Counter
from collections.abc import AsyncGenerator
from typing import Final, NamedTuple, final

import structlog

from kvstore.auth.table import MEMBER
from kvstore.common.reserved import RECLAIM, TOPIC_KEYS
from kvstore.common.topics import split_key
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.latest import hides
from kvstore.mvcc.live import KEY_BYTES
from kvstore.mvcc.walk import walk
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import Compare, TxnRequest
from kvstore.server.replica import Replica
from kvstore.state.command import Op

log = structlog.get_logger(__name__)

KEYS_MAX: Final = 500  # maximum number of keys per proposal
BYTES_MAX: Final = 1 << 20  # maximum key and value bytes per proposal; its compares read all of them
AGE_BITS: Final = 8  # ages are rounded to this many significant bits, to keep their histogram small
# If a topic has this many keys, `delete_all` finds them through the recent events instead of scanning all keys.
MANY_KEYS: Final = 256
# After a search that finds little to delete, the next search waits for this many times the duration of that search.
REST: Final = 10


class _Key(NamedTuple):
    key: bytes
    revision: int
    age: int  # in revisions, rounded
    size: int


@final
class TopicKeys:
    """The topic keys that have not changed since a revision, by default the current one."""

    def __init__(self, replica: Replica, *, prefix: bytes = TOPIC_KEYS, revision: int | None = None) -> None:
        self._replica = replica
        self._revision = replica.store.current_revision if revision is None else revision
        self._prefix = prefix
        self._bytes_by_age: Counter[int] = Counter()  # the keys' total size, by age

    async def measure(self) -> int:
        """Return the size of the keys, as the quota counts it, and remember their sizes by age for `delete_oldest`."""
        async for topic_key in self._keys():
            self._bytes_by_age[topic_key.age] += topic_key.size
        return self._bytes_by_age.total()

    async def delete_all(self, since: int) -> None:
        """Delete all these keys. since: a lower bound on their mod revisions, or 0. Raises KvError."""
        rows = schema.latest_rows(self._prefix, schema.after(self._prefix))
        has_many = len(self._replica.store.scan(*rows).keys(MANY_KEYS)) == MANY_KEYS
        if since and has_many:
            await self._delete_each(self._keys_from_events(since))
        else:
            await self._delete_each(self._keys())

    async def delete_oldest(self, size: int) -> int:
        """Delete about `size` bytes of the measured keys. Returns how many keys were proposed. Raises KvError."""
        to_delete_by_age: Counter[int] = Counter()
        for age in sorted(self._bytes_by_age, reverse=True):
            to_delete_by_age[age] = min(self._bytes_by_age[age], size)
            size -= to_delete_by_age[age]

        async def oldest() -> AsyncGenerator[_Key, None]:
            async for topic_key in self._keys():
                if to_delete_by_age[topic_key.age] > 0:
                    to_delete_by_age[topic_key.age] -= topic_key.size
                    yield topic_key

        return await self._delete_each(oldest())

    async def _delete_each(self, keys: AsyncGenerator[_Key, None]) -> int:
        """Delete the keys in batches, and return how many were proposed."""
        batch: list[_Key] = []
        count = batch_bytes = 0
        async for topic_key in keys:
            batch.append(topic_key)
            count += 1
            batch_bytes += topic_key.size
            if len(batch) >= KEYS_MAX or batch_bytes >= BYTES_MAX:
                await self._delete(batch)
                batch = []
                batch_bytes = 0
        if batch:
            await self._delete(batch)
        return count

    async def _keys(self) -> AsyncGenerator[_Key, None]:
        """Find the keys by scanning all current keys under the prefix. Keys that belong to no topic are skipped."""
        store = self._replica.store
        budget = store.background_budget()
        first, end = schema.latest_rows(self._prefix, schema.after(self._prefix))
        async for rows in walk(store.scan, first, end, budget):
            values = [value for _, value in rows]
            if store.ended:  # the keys of revoked leases keep their rows for a while
                values = [value for value in values if not hides(store.ended, value)]
            for value in values:
                kv = KeyValue.FromString(value)
                if kv.mod_revision <= self._revision and split_key(kv.key) is not None:
                    age = _rounded(self._revision - kv.mod_revision)
                    yield _Key(kv.key, kv.mod_revision, age, len(value) + KEY_BYTES)

    async def _keys_from_events(self, since: int) -> AsyncGenerator[_Key, None]:
        """Find the keys through their events from revision `since` on. Pruning keeps each key's newest event."""
        store = self._replica.store
        budget = store.background_budget()
        first = schema.event_from(since)
        end = schema.event_from(self._revision + 1)
        async for rows in walk(store.scan, first, end, budget):
            for row, event in rows:
                if self._prefix not in event:  # this test is cheaper than decoding the key
                    continue
                key = event_key(event)
                if not key.startswith(self._prefix):
                    continue
                revision, _ = schema.split_event(row)
                value = store.get_latest(key)
                if value and KeyValue.FromString(value).mod_revision == revision:
                    yield _Key(key, revision, age=0, size=len(value) + KEY_BYTES)  # `delete_all` ignores the age

    async def _delete(self, keys: list[_Key]) -> None:
        """Delete each key unless it has changed. One nested txn per key keeps a changed key from failing the rest."""
        request = TxnRequest()
        for topic_key in keys:
            nested = request.success.add().request_txn
            nested.compare.add(
                key=topic_key.key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=topic_key.revision
            )
            nested.success.add().request_delete_range.key = topic_key.key
        await self._replica.propose_one(Op.TXN, request.SerializeToString(), MEMBER.user, MEMBER.revision, RECLAIM)


@final
class TopicKeyReclaimer:
    """Frees space in a nearly full store."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._search_at = 0.0  # no search begins before this monotonic time

    async def reclaim(self, needed: int, kept: int) -> bool:
        """Delete `needed` bytes of topic keys, but leave `kept`. Returns whether it deleted any. Raises KvError."""
        start = self._replica.now()
        if not needed or start < self._search_at:
            return False

        keys = TopicKeys(self._replica)
        size = min(needed, await keys.measure() - kept)
        if size < kept:  # the search has found little, so do not repeat it soon
            self._search_at = self._replica.now() + REST * (self._replica.now() - start)
        if size <= 0:
            return False

        count = await keys.delete_oldest(size)
        log.warning("deleted the topic keys with the oldest messages because the quota is nearly reached", keys=count)
        return count > 0


def _rounded(age: int) -> int:
    """Round down to AGE_BITS significant bits."""
    low_bits = max(age.bit_length() - AGE_BITS, 0)
    return age >> low_bits << low_bits
