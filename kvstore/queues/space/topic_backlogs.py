"""Measures the backlogs of topics: the messages that some subscription has not acknowledged.

For example, a topic has the messages 1 to 9. Its slowest consumer group has read up to 6, and still has 4 in its queue.
The backlog is then the *unread* messages 7 to 9, plus the *queued* message 4.

A message is stored as the *event* of a put. The rows of events sort by revision, so offsets are compared as rows.

The `Tally` has a *series* for each pair of a quota's prefix and a topic: the sizes of those messages, in order.

The ids by which a topic detects duplicates also count towards its backlog, and `id_bytes` measures them.
"""

from collections import Counter
from typing import Final, NamedTuple, final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.queues.topics import topic_prefix
from kvstore.pb.history_pb2 import Change
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.space.tally import SeriesKey, Tally
from kvstore.queues.space.unread import queued
from kvstore.queues.state.tasks.tables.consumer_groups import message_offset
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.topics.gaps import resume_revision, row_after
from kvstore.queues.state.topics.offsets import offset_of
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.store.state.mvcc.latest import hides
from kvstore.store.state.mvcc.quotas import stored_bytes
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.walk import walk
from kvstore.store.state.subscribed_keys import may_read

_AFTER_ALL_EVENTS: Final = schema.after(schema.EVENT)


class _Reader(NamedTuple):
    subscription: Subscription
    first_unread_row: bytes


class _Message(NamedTuple):
    key: bytes
    size: int


@final
class TopicBacklogs:
    """Measures the backlogs under the prefixes of quotas. It remembers sizes, so that each message is read once."""

    def __init__(self, replica: Replica, tasks: Tasks) -> None:
        self._tasks = tasks
        self._store = replica.store
        self._tally = Tally()  # the running totals of each topic's messages
        # The subscription ids when `_tally` was built. A seek changes the id, which forces a rebuild.
        self._tallied_subscription_ids: list[int] = []
        self._queued: dict[bytes, _Message] = {}  # the messages in the groups' queues, by event row

    async def measure(self, prefixes: frozenset[bytes]) -> Counter[bytes]:
        """Return the bytes under each prefix that some subscription has not acknowledged."""
        budget = self._store.budget()
        readers = await self._readers(prefixes, budget)
        end = schema.event_from(self._store.current_revision + 1)
        await self._update_tally(prefixes, readers, end)

        first_unread = await self._trim_tally_to_unread(readers, budget)
        unread_sizes = await self._tallied_sizes(budget)

        await self._update_queued([reader.subscription.name for reader in readers], budget)
        queued_sizes = await self._queued_sizes(first_unread, end, budget)
        return unread_sizes + queued_sizes

    async def _trim_tally_to_unread(self, readers: list[_Reader], budget: Budget) -> dict[SeriesKey, bytes]:
        """Make each series of the tally begin at the offset of its slowest subscription, and return those rows."""
        first_unread = {}
        for series_key, series in self._tally.series.items():
            # A quota's prefix may cover several topics, or only some keys of one topic.
            narrower_prefix = max(series_key.prefix, series_key.topic, key=len)
            rows = [reader.first_unread_row for reader in readers if may_read(reader.subscription, narrower_prefix)]
            first_unread[series_key] = min(rows, default=_AFTER_ALL_EVENTS)  # without subscribers, nothing is unread
            series.drop_before(first_unread[series_key])
            await budget.pause_if_spent()
        return first_unread

    async def _tallied_sizes(self, budget: Budget) -> Counter[bytes]:
        sizes: Counter[bytes] = Counter()
        for series_key, series in self._tally.series.items():
            sizes[series_key.prefix] += series.total_bytes
            await budget.pause_if_spent()
        return sizes

    async def _queued_sizes(self, first_unread: dict[SeriesKey, bytes], end: bytes, budget: Budget) -> Counter[bytes]:
        """Return the bytes of the queued messages by prefix, except those that already count as unread."""
        sizes: Counter[bytes] = Counter()
        for row, message in self._queued.items():
            for prefix in self._tally.covering(message.key):
                series_key = SeriesKey(prefix, topic_prefix(message.key))
                unread_from = first_unread.get(series_key, end)  # a topic without a series was read up to the end
                if row < unread_from:
                    sizes[prefix] += message.size
            await budget.pause_if_spent()
        return sizes

    async def _readers(self, prefixes: frozenset[bytes], budget: Budget) -> list[_Reader]:
        """Return the subscriptions that read messages under any of the prefixes."""
        if not prefixes:
            return []
        readers = []
        for subscription in list(self._tasks.ledger.subscriptions.values()):
            receives_puts = subscription.kind != Change.DELETE
            if receives_puts and any(may_read(subscription, prefix) for prefix in prefixes):
                readers.append(_Reader(subscription, self._first_unread_row(subscription)))
            await budget.pause_if_spent()
        return readers

    async def _update_tally(self, prefixes: frozenset[bytes], readers: list[_Reader], end: bytes) -> None:
        """Count the new messages. If the prefixes or the subscriptions have changed, recount from the oldest offset."""
        ids = [reader.subscription.id for reader in readers]
        is_outdated = prefixes != self._tally.prefixes or ids != self._tallied_subscription_ids
        if is_outdated or not readers:  # without subscriptions, a new tally skips the messages instead of reading them
            rows = [reader.first_unread_row for reader in readers]
            self._tally = Tally(prefixes, start=min([end, *rows]))
            self._tallied_subscription_ids = ids
        await self._tally.catch_up(self._store)

    def _first_unread_row(self, subscription: Subscription) -> bytes:
        """Return the event row of the subscription's first unread message. Dispatched messages count as read."""
        offset = offset_of(self._store, subscription)
        # The subscription may resume later than its offset, if the revisions in between have nothing for it.
        resume_row = schema.event_from(resume_revision(subscription, offset))
        next_row = max(row_after(offset), resume_row)

        # A key whose messages are processed slowly is deferred: it has its own offset, behind that of the subscription.
        deferred_rows = [row_after(key.place) for key in subscription.deferred]  # `place` is that offset
        oldest_row = min([next_row, *deferred_rows])

        low, high = range_bounds(subscription.key, subscription.range_end)
        history_start = self._store.horizon.highest(low, high)  # the first revision that is kept for all its keys
        return max(oldest_row, schema.event_from(history_start))  # pruned messages do not count

    async def _update_queued(self, names: list[str], budget: Budget) -> None:
        """Update `_queued` from the queues of these subscriptions. Only the events of new messages are read."""
        previous = self._queued
        self._queued = {}
        for name in names:
            async for delivery in queued(self._store, name, budget):
                task_id = delivery.task_id
                offset = message_offset(task_id)
                if offset is None:  # the task is not a message
                    continue
                row = schema.event_row(*offset)
                message = previous.get(row) or await self._read_message(row, budget)
                if message is not None:
                    self._queued[row] = message

    async def _read_message(self, row: bytes, budget: Budget) -> _Message | None:
        event = self._store.get(row)
        if not event or is_delete(event):
            return None
        await budget.pause_if_spent()
        return _Message(event_key(event), stored_bytes(event_kv(event)))


async def id_bytes(store: MvccStore, prefix: bytes, budget: Budget) -> int:
    """Return the size of the ids by which a topic detects duplicates. Their keys lie outside its prefix.

    Returns 0 if `prefix` is not exactly one topic's prefix, since any ids under it then count as ordinary keys.
    """
    if topic_prefix(prefix) != prefix:
        return 0
    ids_prefix = prefix.removesuffix(b"/") + b":ids/"  # for example, .../orders/ has its ids under .../orders:ids/
    size = 0
    async for rows in walk(store.scan, *schema.latest_rows(ids_prefix, schema.after(ids_prefix)), budget):
        # The keys of revoked leases keep their rows for a while, and do not count.
        revoked_leases = store.ended
        size += sum([stored_bytes(kv) for _, kv in rows if not hides(revoked_leases, kv)])
    return size
