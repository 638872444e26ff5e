"""Selects the compacted events that a snapshot file keeps because they are messages.

These are all retained messages of topics, which a new subscription can still read, and the changes of other keys that a
subscription has yet to process. etcd's bucket `key` must not hold them, so they get a bucket of their own.

If one change of a key is kept, all later changes are kept too. Keeping a put without its later deletion would bring the
deleted key back.

A key's *depth* is the number of compacted revisions whose changes are kept. For example, the compact revision is 100,
and two subscriptions have yet to read "orders/" from the revisions 91 and 98 on. They need the depths 10 and 3, so
these keys get the depth 10. Keys that nobody needs have the depth 0.
"""

from collections import deque
from collections.abc import AsyncGenerator, Iterable
from typing import Final, final

from kvstore.backup.etcd.revisions import RevisionSet
from kvstore.common.key_ranges import range_bounds
from kvstore.common.offsets import END_OF_REVISION, decode_offset
from kvstore.common.reserved import SUBSCRIPTION_KEYS, TOPIC_KEYS
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.latest import hides
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import ReadView
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.tasks_pb2 import LedgerQueue, Subscription
from kvstore.state.tasks.ledger.assignment import DELIVERIES
from kvstore.state.tasks.reads import UNSUCCESSFUL
from kvstore.state.tasks.tables.consumer_groups import message_offset
from kvstore.state.topics.offsets import offset_of

_CHUNK: Final = 256
_QUEUES: Final = b"q"  # among the store's task rows, those with this prefix describe queues

# A Horizon maps ranges of keys to numbers, which here are depths. `a.raised(b)` gives each key the larger depth.
DepthByKey = Horizon
NeededRange = tuple[bytes, bytes | None, int]  # a key range [low, high), and the first revision needed in that range


@final
class Messages:
    """The messages at or before the compact revision."""

    def __init__(self, view: ReadView, budget: Budget) -> None:
        self._view = view
        self._budget = budget
        self._first_uncompacted = view.compact_revision + 1
        self._depths = DepthByKey()  # set by `find`
        self._revisions = RevisionSet()

    async def find(self) -> None:
        """Find the revisions that have messages. Call this before the other methods."""
        if not self._view.compact_revision:
            return
        self._depths = await self._find_depths()

        for low, high, depth in self._depths.ranges():
            if not depth:
                continue
            async for row, _ in self._rows(*schema.version_rows(low, high)):
                _, revision, _ = schema.split_version(row)
                if self._first_uncompacted - depth <= revision < self._first_uncompacted:
                    self._revisions.add(revision)

    async def _find_depths(self) -> DepthByKey:
        """Return for each key how many revisions before `_first_uncompacted` a topic or a subscription needs."""
        depths = deque([self._depths_to_keep(TOPIC_KEYS, schema.after(TOPIC_KEYS), first_revision=0)])
        for needs in (self._unread_ranges(), self._unfinished_messages()):
            async for low, high, first_revision in needs:
                if first_revision < self._first_uncompacted and not _is_in_topics(low, high):
                    depths.append(self._depths_to_keep(low, high, first_revision))

        while len(depths) > 1:  # merge in pairs, because merging one by one into the result takes quadratic time
            depths.append(depths.popleft().raised(depths.popleft()))
            await self._budget.pause_if_spent()
        return depths[0]

    def intervals(self) -> Iterable[tuple[int, int]]:
        """Return intervals [low, high) of revisions that together contain all messages."""
        # `find` scans the key index. If an earlier release deleted old index rows, the scan was incomplete, so return
        # the whole range of revisions.
        is_indexed = self._view.indexed_revision <= self._view.first_revision
        return self._revisions.intervals() if is_indexed else [(0, self._first_uncompacted)]

    def holds(self, key: bytes, revision: int) -> bool:
        """Whether the change of `key` at `revision` is kept as a message."""
        first_needed = self._first_uncompacted - self._depths.at(key)
        first_retained = self._view.pruned.at(key)
        return revision >= first_needed and revision >= first_retained

    def _depths_to_keep(self, low: bytes, high: bytes | None, first_revision: int) -> DepthByKey:
        """Return the depths that keep the changes of the keys [low, high) from `first_revision` on, and no others."""
        depth = self._first_uncompacted - first_revision
        if high is None:
            return DepthByKey.of([(low, depth)])
        if high <= low:
            return DepthByKey()
        return DepthByKey.of([(low, depth), (high, 0)])

    async def _unread_ranges(self) -> AsyncGenerator[NeededRange, None]:
        """Yield what each subscription has yet to read."""
        subscriptions_with_range = set()
        async for _, value in self._task_rows(_QUEUES):
            queue = LedgerQueue.FromString(value)
            if queue.HasField("source"):  # the queue belongs to a subscription
                subscriptions_with_range.add(queue.source.name.encode())
                low, high = range_bounds(queue.source.key, queue.source.range_end)
                yield low, high, self._first_unread(queue.source)

        # Older clients do not store the key range of an ordered subscription, so assume that it reads all keys.
        async for _, value in self._rows(*schema.latest_rows(SUBSCRIPTION_KEYS, schema.after(SUBSCRIPTION_KEYS))):
            if hides(self._view.ended, value):  # the key was deleted with its lease, though its row is still there
                continue
            kv = KeyValue.FromString(value)
            name = kv.key.removeprefix(SUBSCRIPTION_KEYS)
            offset = decode_offset(kv.value)
            if offset and name not in subscriptions_with_range:
                revision, _ = offset
                yield b"", None, revision

    async def _unfinished_messages(self) -> AsyncGenerator[NeededRange, None]:
        """Yield the waiting and dead-lettered messages, which their subscription's offset has already passed."""
        for kind in (DELIVERIES, UNSUCCESSFUL):
            async for row, _ in self._task_rows(kind):
                offset = message_offset(row.decode(errors="replace"))
                if not offset:  # an ordinary task, and not a message
                    continue
                revision, sub = offset
                if revision >= self._first_uncompacted:
                    continue

                event = self._view.get(schema.event_row(revision, sub))
                if event:
                    key = event_key(event)
                    yield key, key + b"\0", revision

    def _first_unread(self, subscription: Subscription) -> int:
        """Return the oldest revision that the subscription has not read completely."""
        offsets = [offset_of(self._view, subscription)]
        # Deferred messages are still unread, although they lie before the subscription's offset.
        offsets += [deferred_key.place for deferred_key in subscription.deferred]
        revisions = []
        for offset in offsets:
            is_complete = offset.sub == END_OF_REVISION
            revisions.append(offset.revision + 1 if is_complete else offset.revision)
        return min(revisions)

    def _task_rows(self, kind: bytes) -> AsyncGenerator[tuple[bytes, bytes], None]:
        return self._rows(schema.TASK + kind, schema.after(schema.TASK + kind))

    async def _rows(self, low: bytes, high: bytes) -> AsyncGenerator[tuple[bytes, bytes], None]:
        scan = self._view.scan(low, high)
        while rows := scan.rows(_CHUNK):
            for row in rows:
                yield row
                await self._budget.pause_if_spent()


def _is_in_topics(low: bytes, high: bytes | None) -> bool:
    return low >= TOPIC_KEYS and high is not None and high <= schema.after(TOPIC_KEYS)
