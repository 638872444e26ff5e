"""Deletes the topic keys with the oldest messages, in a nearly full store or for a topic's limits (retention.py).

The newest message of a key is its value, which no compaction releases. So a topic whose keys do not repeat would grow
without end. Deleting a key leaves its messages in the history, where subscriptions read them. These deletions have a
special author, by which subscriptions to topics recognise and skip them (common/queues/topics.py).

A deleted key's version counts from 0 again, so a full store spares a topic whose keys a write has compared
(state/txn/compared_topics.py), or that has the policy `keep_keys`. If such a topic is large, the leader records that,
and the reserve refuses its publishers before others.

Keys are not stored in order of age. A first pass therefore adds up their sizes by *period*, which is a run of
revisions, and a second pass deletes. Only periods with keys take memory, so the jump of a restore does not widen them.
"""

from collections import Counter
from collections.abc import AsyncGenerator
from functools import cache
from typing import Final, NamedTuple, final

import structlog

from kvstore.auth.table import MEMBER
from kvstore.common import levels
from kvstore.common.queues.topics import compared_key, topic_prefix
from kvstore.common.reserved import RECLAIM, TOPIC_KEYS
from kvstore.pb.command_pb2 import FullTopic, FullTopics, HistoryCommand
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import Compare, TxnRequest
from kvstore.queues.space.tenants import is_large_topic
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.latest import hides
from kvstore.store.state.mvcc.live import KEY_BYTES as KEY_OVERHEAD_BYTES
from kvstore.store.state.mvcc.walk import walk

log = structlog.get_logger(__name__)

KEYS_MAX: Final = 500  # maximum number of keys per proposal
BYTES_MAX: Final = 1 << 20  # maximum key and value bytes per proposal; its compares read all of them
PERIODS_MAX: Final = 2048  # if more periods have keys, each becomes twice as long
# If a topic has this many keys, `delete_all` finds them through the recent events instead of scanning all keys.
MANY_KEYS: Final = 256
# After a search that finds little to delete, the next search waits for this many times the duration of that search.
SEARCH_PAUSE_FACTOR: Final = 10


class _Key(NamedTuple):
    key: bytes
    revision: int
    size: int


@final
class TopicKeys:
    """The topic keys that were last written at or before a revision, by default the current one.

    A limit passes the `prefix` of its topic, and deletes even keys that have been compared.
    """

    def __init__(self, replica: Replica, *, prefix: bytes = TOPIC_KEYS, revision: int | None = None) -> None:
        self._replica = replica
        self._revision = replica.store.current_revision if revision is None else revision
        self._prefix = prefix
        self._period_revisions = 1
        self._bytes_by_period: Counter[int] = Counter()
        self._spares_compared = prefix == TOPIC_KEYS
        self.kept_bytes: Counter[bytes] = Counter()  # by topic's prefix: the keys that the last scan has spared

    async def measure(self) -> int:
        """Return the size of the keys, as the quota counts it, and remember the sizes by period for `delete_oldest`."""
        async for topic_key in self._keys():
            self._bytes_by_period[topic_key.revision // self._period_revisions] += topic_key.size
            if len(self._bytes_by_period) > PERIODS_MAX:
                self._double_periods()
        return self._bytes_by_period.total()

    def _double_periods(self) -> None:
        merged: Counter[int] = Counter()
        for period, size in self._bytes_by_period.items():
            merged[period // 2] += size
        self._bytes_by_period = merged
        self._period_revisions *= 2

    async def delete_all(self, min_revision: int) -> None:
        """Delete all these keys. None is older than `min_revision`, which is 0 if that is unknown. Raises KvError."""
        rows = schema.latest_rows(self._prefix, schema.after(self._prefix))
        has_many = len(self._replica.store.scan(*rows).keys(MANY_KEYS)) == MANY_KEYS
        if min_revision and has_many:
            await self._delete_each(self._keys_from_events(min_revision))
        else:
            await self._delete_each(self._keys())

    async def delete_oldest(self, size: int) -> int:
        """Delete about `size` bytes, and return the number of keys proposed. Call `measure` first. Raises KvError."""
        return await self._delete_each(self._oldest_keys(size))

    async def _oldest_keys(self, size: int) -> AsyncGenerator[_Key]:
        bytes_left_by_period = self._bytes_to_delete_by_period(size)
        async for topic_key in self._keys():
            period = topic_key.revision // self._period_revisions
            if bytes_left_by_period[period] > 0:
                bytes_left_by_period[period] -= topic_key.size
                yield topic_key

    def _bytes_to_delete_by_period(self, size: int) -> Counter[int]:
        """Divide `size` among the periods, beginning with the oldest."""
        shares: Counter[int] = Counter()
        bytes_left = size
        for period in sorted(self._bytes_by_period):
            shares[period] = min(self._bytes_by_period[period], bytes_left)
            bytes_left -= shares[period]
        return shares

    async def _delete_each(self, keys: AsyncGenerator[_Key]) -> int:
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

    async def _keys(self) -> AsyncGenerator[_Key]:
        """Find the keys by scanning all current keys under the prefix. Those that must stay are skipped."""
        store = self._replica.store
        budget = store.background_budget()
        first, end = schema.latest_rows(self._prefix, schema.after(self._prefix))
        self.kept_bytes.clear()
        async for rows in walk(store.scan, first, end, budget):
            values = [value for _, value in rows]
            revoked_leases = store.ended
            if revoked_leases:  # their keys are gone for readers, but keep their rows for a while
                values = [value for value in values if not hides(revoked_leases, value)]
            keeps_keys = cache(self._keeps_keys)
            for value in values:
                kv = KeyValue.FromString(value)
                topic = topic_prefix(kv.key)
                size = len(value) + KEY_OVERHEAD_BYTES
                if topic and keeps_keys(topic):
                    self.kept_bytes[topic] += size
                elif topic and kv.mod_revision <= self._revision:
                    yield _Key(kv.key, kv.mod_revision, size)

    async def _keys_from_events(self, min_revision: int) -> AsyncGenerator[_Key]:
        """Find the keys through their events from revision `min_revision` on. Pruning keeps each key's newest event."""
        store = self._replica.store
        budget = store.background_budget()
        first = schema.event_from(min_revision)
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
                    yield _Key(key, revision, len(value) + KEY_OVERHEAD_BYTES)

    def _keeps_keys(self, topic: bytes) -> bool:
        store = self._replica.store
        if self._spares_compared and store.get_latest(compared_key(topic)) is not None:
            return True
        name = topic.removeprefix(TOPIC_KEYS).removesuffix(b"/").decode(errors="replace")
        return any(limits.keep_keys for limits in store.history.topics if limits.topic == name)

    async def _delete(self, keys: list[_Key]) -> None:
        """Delete each key unless it has changed. One nested txn per key keeps a changed key from failing the rest."""
        request = TxnRequest()
        keeps_keys = cache(self._keeps_keys)  # the policy may have been set since the keys were found
        for topic_key in keys:
            if keeps_keys(topic_prefix(topic_key.key)):
                continue
            nested = request.success.add().request_txn
            nested.compare.add(
                key=topic_key.key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=topic_key.revision
            )
            if self._spares_compared:  # the first comparison may be ahead of this request in the log
                nested.compare.add(key=compared_key(topic_key.key), target=Compare.VERSION, version=0)
            nested.success.add().request_delete_range.key = topic_key.key
        # The user MEMBER with the request id RECLAIM is the special author whose deletions subscriptions skip.
        await self._replica.propose_one(Op.TXN, request.SerializeToString(), MEMBER.user, MEMBER.revision, RECLAIM)


@final
class TopicKeyReclaimer:
    """Frees space in a nearly full store."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._search_at = 0.0  # no search begins before this monotonic time

    async def reclaim(self, bytes_to_free: int, bytes_to_keep: int, quota_bytes: int) -> bool:
        """Delete the oldest topic keys, and return whether any were deleted. Raises KvError."""
        start = self._replica.now()
        if not bytes_to_free or start < self._search_at:
            return False

        keys = TopicKeys(self._replica)
        deletable_bytes = await keys.measure() - bytes_to_keep
        size = min(bytes_to_free, deletable_bytes)
        # `bytes_to_keep` is the size that is not worth reclaiming. A search that yields less is not repeated soon.
        if size < bytes_to_keep:
            self._search_at = self._replica.now() + SEARCH_PAUSE_FACTOR * (self._replica.now() - start)
        await self._report_large_topics(keys.kept_bytes, quota_bytes)
        if size <= 0:
            return False

        count = await keys.delete_oldest(size)
        log.warning("deleted the topic keys with the oldest messages because the quota is nearly reached", keys=count)
        return count > 0

    async def _report_large_topics(self, kept_bytes: Counter[bytes], quota_bytes: int) -> None:
        store = self._replica.store
        largest = kept_bytes.most_common(10)  # no more can have a tenth of the store
        large = [FullTopic(prefix=topic) for topic, size in largest if is_large_topic(store, quota_bytes, topic, size)]
        if store.feature_level >= levels.NO_EVICTION and large != list(store.history.large):
            command = HistoryCommand(large=FullTopics(topics=large))
            await self._replica.propose_one(Op.HISTORY, command.SerializeToString())
