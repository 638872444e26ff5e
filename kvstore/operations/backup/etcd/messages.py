"""Selects the compacted events that a snapshot file keeps because they are messages.

These are all retained messages of topics, which a new subscription can still read, the history of kept prefixes, and
the changes of other keys that a subscription has yet to process. etcd's bucket `key` must not hold them, so they get a
bucket of their own.

If one change of a key is kept, all later changes are kept too. Keeping a put without its later deletion would bring the
deleted key back.

Compaction only hides events from etcd's API. They stay in the store until the retention policy *prunes* them.

A `Need` is a range of keys whose changes must be kept from some revision on. `find` collects all needs, and looks up
their revisions in `versions`, the index from each key to its changes.
"""

from collections.abc import AsyncGenerator, Iterable
from typing import Final, final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.queues.offsets import END_OF_REVISION, decode_offset
from kvstore.common.reserved import SUBSCRIPTION_KEYS, TOPIC_KEYS
from kvstore.operations.backup.etcd.needed_history import Need, NeededHistory
from kvstore.operations.backup.etcd.revisions import RevisionSet
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.tasks_pb2 import LedgerQueue, Subscription
from kvstore.queues.state.tasks.ledger.state import DELIVERIES
from kvstore.queues.state.tasks.reads import UNSUCCESSFUL
from kvstore.queues.state.tasks.tables.consumer_groups import message_offset
from kvstore.queues.state.topics.offsets import offset_of
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.history.kept import bounds_of
from kvstore.store.state.mvcc.latest import hides
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import ReadView

_CHUNK: Final = 256  # rows that are read at once
_QUEUES: Final = b"q"  # among the store's task rows, those with this prefix describe queues


@final
class Messages:
    """The messages at or before the compact revision."""

    def __init__(self, view: ReadView, budget: Budget) -> None:
        self._view = view
        self._budget = budget
        self._first_uncompacted = view.compact_revision + 1
        self._needed = NeededHistory(self._first_uncompacted)
        self._revisions = RevisionSet()  # the revisions that have messages

    async def find(self) -> None:
        """Find the revisions that have messages. Call this before the other methods."""
        if not self._view.compact_revision:
            return
        await self._collect_needs()

        for need in self._needed.disjoint_needs():
            async for row, _ in self._rows(*schema.version_rows(need.low, need.high)):
                _, revision, _ = schema.split_version(row)
                if need.first_revision <= revision < self._first_uncompacted:
                    self._revisions.add(revision)

    def intervals(self) -> Iterable[tuple[int, int]]:
        """Return intervals [low, high) of revisions that together contain all messages."""
        index_begins_after_history = self._view.indexed_revision > self._view.first_revision
        if index_begins_after_history:  # an earlier release has deleted index rows, so `find` may have missed messages
            return [(0, self._first_uncompacted)]
        return self._revisions.intervals()

    def includes(self, key: bytes, revision: int) -> bool:
        """Whether the change of `key` at `revision` is kept as a message."""
        first_needed = self._needed.first_needed(key)
        first_retained = self._view.pruned.at(key)
        return revision >= first_needed and revision >= first_retained

    async def _collect_needs(self) -> None:
        self._needed.add(Need(TOPIC_KEYS, schema.after(TOPIC_KEYS), first_revision=0))
        for kept in self._view.kept.outermost:
            self._needed.add(Need(*bounds_of(kept), first_revision=0))
        for needs in (self._unread_ranges(), self._unfinished_messages()):
            async for need in needs:
                if need.first_revision < self._first_uncompacted and not _is_in_topics(need.low, need.high):
                    self._needed.add(need)
        await self._needed.merge(self._budget)

    async def _unread_ranges(self) -> AsyncGenerator[Need]:
        """Yield what each subscription has yet to read."""
        subscriptions_with_range = set()
        async for _, value in self._task_rows(_QUEUES):
            queue = LedgerQueue.FromString(value)
            if queue.HasField("source"):  # the queue belongs to a subscription
                subscription = queue.source
                subscriptions_with_range.add(subscription.name.encode())
                low, high = range_bounds(subscription.key, subscription.range_end)
                yield Need(low, high, self._first_unread(subscription))

        async for need in self._unread_by_older_clients(subscriptions_with_range):
            yield need

    async def _unread_by_older_clients(self, subscriptions_with_range: set[bytes]) -> AsyncGenerator[Need]:
        """Release 0.1 has not stored the key range of an ordered subscription, so assume that it reads all keys."""
        revoked_leases = self._view.ended
        async for _, value in self._rows(*schema.latest_rows(SUBSCRIPTION_KEYS, schema.after(SUBSCRIPTION_KEYS))):
            if hides(revoked_leases, value):  # the key is deleted, though its row is still there
                continue
            kv = KeyValue.FromString(value)
            name = kv.key.removeprefix(SUBSCRIPTION_KEYS)
            offset = decode_offset(kv.value)
            if offset and name not in subscriptions_with_range:
                revision, _ = offset
                yield Need(low=b"", high=None, first_revision=revision)

    async def _unfinished_messages(self) -> AsyncGenerator[Need]:
        """Yield the waiting and dead-lettered messages, which their subscription's offset has already passed."""
        for kind in (DELIVERIES, UNSUCCESSFUL):  # the rows of waiting and of dead-lettered tasks
            async for row, _ in self._task_rows(kind):
                # The row key contains the task's id, and the id of a message contains its offset.
                offset = message_offset(row.decode(errors="replace"))
                if not offset:  # an ordinary task, and not a message
                    continue
                revision, sub = offset
                if revision >= self._first_uncompacted:
                    continue

                event = self._view.get(schema.event_row(revision, sub))
                if event:
                    key = event_key(event)
                    yield Need(key, key + b"\0", revision)

    def _first_unread(self, subscription: Subscription) -> int:
        """Return the oldest revision that the subscription has not read completely."""
        # Deferred messages are still unread, although they lie before the subscription's offset.
        deferred_offsets = [deferred_key.place for deferred_key in subscription.deferred]
        revisions = []
        for offset in [offset_of(self._view, subscription), *deferred_offsets]:
            is_complete = offset.sub == END_OF_REVISION
            revisions.append(offset.revision + 1 if is_complete else offset.revision)
        return min(revisions)

    def _task_rows(self, kind: bytes) -> AsyncGenerator[tuple[bytes, bytes]]:
        return self._rows(schema.TASK + kind, schema.after(schema.TASK + kind))

    async def _rows(self, low: bytes, high: bytes) -> AsyncGenerator[tuple[bytes, bytes]]:
        scan = self._view.scan(low, high)
        while rows := scan.rows(_CHUNK):
            for row in rows:
                yield row
                await self._budget.pause_if_spent()


def _is_in_topics(low: bytes, high: bytes | None) -> bool:
    return low >= TOPIC_KEYS and high is not None and high <= schema.after(TOPIC_KEYS)
