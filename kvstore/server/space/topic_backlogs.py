"""Measures the backlogs of topics: the messages that some subscription has not acknowledged, and message ids.

A message is the *event* of a put. The rows of events sort by revision, so offsets are compared as rows. A `source` is
the stored definition of a subscription.
"""

from collections import Counter
from typing import NamedTuple, final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.topics import topic_prefix
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.mvcc.latest import hides
from kvstore.mvcc.quotas import stored_bytes
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.walk import walk
from kvstore.pb.history_pb2 import Change
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.server.replica import Replica
from kvstore.server.space.tally import Tally
from kvstore.server.space.unread import queued
from kvstore.state.tasks.tables.consumer_groups import message_offset
from kvstore.state.topics.gaps import resume_revision, row_after
from kvstore.state.topics.offsets import offset_of
from kvstore.state.topics.selection import may_read


class _Offset(NamedTuple):
    source: Subscription
    row: bytes  # the event row of its first unread message


@final
class TopicBacklogs:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._store = replica.store
        self._tally = Tally()  # the running totals of each topic's messages
        # The subscription ids when `_tally` was built. A seek changes the id, which forces a rebuild.
        self._tallied_for: list[int] = []
        self._queued: dict[bytes, tuple[bytes, int]] = {}  # by event row: the key and size of a dispatched message

    async def measure(self, prefixes: frozenset[bytes]) -> Counter[bytes]:
        """Return the bytes under each prefix that some subscription has not acknowledged."""
        budget = self._store.budget()
        offsets = await self._offsets(prefixes, budget)
        end = schema.event_from(self._store.current_revision + 1)
        await self._update_tally(prefixes, offsets, end)

        # Each topic counts from the offset of its slowest subscription on.
        sizes: Counter[bytes] = Counter()
        first_unread: dict[tuple[bytes, bytes], bytes] = {}  # an event row, by (prefix, topic)
        after_all_events = schema.after(schema.EVENT)
        for (prefix, topic), series in self._tally.series.items():
            narrower_prefix = max(prefix, topic, key=len)  # one of the two begins with the other
            rows = [offset.row for offset in offsets if may_read(offset.source, narrower_prefix)]
            first_unread[prefix, topic] = min(rows, default=after_all_events)
            series.drop_before(first_unread[prefix, topic])
            sizes[prefix] += series.size
            await budget.pause_if_spent()

        # Earlier messages count while they are in the queue of a consumer group.
        await self._read_queues([offset.source.name for offset in offsets], budget)
        for row, (key, size) in self._queued.items():
            for prefix in self._tally.covering(key):
                if row < first_unread.get((prefix, topic_prefix(key)), end):
                    sizes[prefix] += size
            await budget.pause_if_spent()
        return sizes

    async def _offsets(self, prefixes: frozenset[bytes], budget: Budget) -> list[_Offset]:
        """Return the offsets of the subscriptions that read messages under any of the prefixes."""
        if not prefixes:
            return []
        offsets = []
        for source in list(self._replica.tasks.ledger.subscriptions.values()):
            if source.kind != Change.DELETE and any(may_read(source, prefix) for prefix in prefixes):
                offsets.append(_Offset(source, self._first_unread(source)))
            await budget.pause_if_spent()
        return offsets

    async def _update_tally(self, prefixes: frozenset[bytes], offsets: list[_Offset], end: bytes) -> None:
        """Count the new messages. If the prefixes or the subscriptions have changed, recount from the oldest offset."""
        ids = [offset.source.id for offset in offsets]
        is_outdated = prefixes != self._tally.prefixes or ids != self._tallied_for
        if is_outdated or not offsets:
            rows = [offset.row for offset in offsets]
            self._tally = Tally(prefixes, start=min([end, *rows]))
            self._tallied_for = ids
        await self._tally.catch_up(self._store)

    def _first_unread(self, source: Subscription) -> bytes:
        """Return the event row of the subscription's first unread message. Dispatched messages count as read."""
        offset = offset_of(self._store, source)
        row = max(row_after(offset), schema.event_from(resume_revision(source, offset)))
        for deferred_key in source.deferred:  # a slow key has an offset of its own, behind the subscription's
            row = min(row, row_after(deferred_key.place))
        first_revision = self._store.horizon.highest(*range_bounds(source.key, source.range_end))
        return max(row, schema.event_from(first_revision))  # pruned messages do not count

    async def _read_queues(self, names: list[str], budget: Budget) -> None:
        """Update `_queued` from the queues of these subscriptions. Only the events of new messages are read."""
        known = self._queued
        self._queued = {}
        for name in names:
            async for delivery in queued(self._store, name, budget):
                # A task that is not a message gets revision 0, which has no event and is therefore skipped below.
                revision, sub = message_offset(delivery.item) or (0, 0)
                row = schema.event_row(revision, sub)
                if row in known:
                    self._queued[row] = known[row]
                    continue
                event = self._store.get(row)
                if event and not is_delete(event):
                    self._queued[row] = event_key(event), stored_bytes(event_kv(event))
                    await budget.pause_if_spent()


async def id_bytes(store: MvccStore, prefix: bytes, budget: Budget) -> int:
    """Return the size of a topic's message ids, whose keys lie outside the topic's prefix.

    Returns 0 if `prefix` is not exactly one topic's prefix, since any ids under it then count as ordinary keys.
    """
    if topic_prefix(prefix) != prefix:
        return 0
    ids_prefix = prefix.removesuffix(b"/") + b":ids/"  # for example, .../orders/ has its ids under .../orders:ids/
    size = 0
    async for rows in walk(store.scan, *schema.latest_rows(ids_prefix, schema.after(ids_prefix)), budget):
        # The keys of revoked leases keep their rows for a while, and do not count.
        size += sum([stored_bytes(kv) for _, kv in rows if not hides(store.ended, kv)])
    return size
