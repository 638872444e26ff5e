"""Measures the backlogs of topics: the messages that some subscription has not acknowledged, and message ids."""

from collections import Counter
from typing import final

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


@final
class TopicBacklogs:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._store = replica.store
        self._tally = Tally()
        # The subscription ids when `_tally` was built. A seek changes the id, which forces a rebuild.
        self._tallied_for: list[int] = []
        self._queued: dict[bytes, tuple[bytes, int]] = {}  # by event row: the key and size of a dispatched message

    async def measure(self, prefixes: frozenset[bytes]) -> Counter[bytes]:
        """Return the bytes under each prefix that some subscription has not acknowledged."""
        store = self._store
        budget = store.budget()
        offsets: list[tuple[bytes, Subscription]] = []
        for source in list(self._replica.tasks.ledger.sources.values()) if prefixes else ():
            if source.kind != Change.DELETE and any(may_read(source, prefix) for prefix in prefixes):
                offsets.append((self._first_unread(source), source))
            await budget.pause_if_spent()
        ids = [source.id for _, source in offsets]
        end = schema.event_from(store.current_revision + 1)
        if not offsets or (prefixes, ids) != (self._tally.prefixes, self._tallied_for):
            self._tally = Tally(prefixes, min([end, *[row for row, _ in offsets]]))
            self._tallied_for = ids
        await self._tally.catch_up(store)
        sizes: Counter[bytes] = Counter()
        firsts: dict[tuple[bytes, bytes], bytes] = {}
        for subject, series in self._tally.series.items():
            rows = [row for row, source in offsets if may_read(source, max(subject))]
            firsts[subject] = min(rows, default=schema.after(schema.EVENT))
            series.drop_before(firsts[subject])
            sizes[subject[0]] += series.size
            await budget.pause_if_spent()
        await self._read_queues([source.name for _, source in offsets], budget)
        for row, (key, size) in self._queued.items():
            for prefix in self._tally.covering(key):
                sizes[prefix] += size if row < firsts.get((prefix, topic_prefix(key)), end) else 0
            await budget.pause_if_spent()
        return sizes

    def _first_unread(self, source: Subscription) -> bytes:
        """Return the event row of the subscription's first unread message. Dispatched messages count as read."""
        offset = offset_of(self._store, source)
        head = max(row_after(offset), schema.event_from(resume_revision(source, offset)))
        kept = schema.event_from(self._store.horizon.highest(*range_bounds(source.key, source.range_end)))
        return max(min([head, *[row_after(key.place) for key in source.deferred]]), kept)

    async def _read_queues(self, names: list[str], budget: Budget) -> None:
        known = self._queued
        self._queued = {}
        for name in names:
            async for delivery in queued(self._store, name, budget):
                row = schema.event_row(*message_offset(delivery.item) or (0, 0))
                if row in known:
                    self._queued[row] = known[row]
                elif (event := self._store.get(row)) and not is_delete(event):
                    self._queued[row] = event_key(event), stored_bytes(event_kv(event))
                    await budget.pause_if_spent()


async def id_bytes(store: MvccStore, prefix: bytes, budget: Budget) -> int:
    """Return the size of a topic's message ids, whose keys lie outside the topic's prefix.

    Returns 0 if `prefix` is not exactly one topic's prefix, since any ids under it then count as ordinary keys.
    """
    if topic_prefix(prefix) != prefix:
        return 0
    ids = prefix[:-1] + b":ids/"
    size = 0
    async for rows in walk(store.scan, *schema.latest_rows(ids, schema.after(ids)), budget):
        size += sum([stored_bytes(kv) for _, kv in rows if not hides(store.ended, kv)])
    return size
