"""Selects the compacted events that a snapshot file keeps because they are messages.

These are all retained messages of topics, which a new subscription can still read, and the changes of other keys that a
subscription has yet to process. etcd's bucket `key` must not hold them, so they get a bucket of their own.

If one change of a key is kept, all later changes are kept too. Keeping a put without its later deletion would bring the
deleted key back.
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

Needed = tuple[bytes, bytes | None, int]  # a key range [low, high), and the first revision needed in that range


@final
class Messages:
    """The messages at or before the compact revision."""

    def __init__(self, view: ReadView, budget: Budget) -> None:
        self._view = view
        self._budget = budget
        self._end = view.compact_revision + 1
        self._depth = Horizon()  # maps each key to the number of revisions before `_end` to keep
        self._revisions = RevisionSet()

    async def find(self) -> None:
        if not self._view.compact_revision:
            return
        depths = deque([self._depth_of(TOPIC_KEYS, schema.after(TOPIC_KEYS), 0)])
        async for needed in self._needed():
            if needed[2] < self._end and not _is_in_topics(*needed[:2]):
                depths.append(self._depth_of(*needed))
        while len(depths) > 1:  # merge in pairs, because merging one by one into the result takes quadratic time
            depths.append(depths.popleft().raised(depths.popleft()))
            await self._budget.pause_if_spent()
        keys, self._depth = depths[0].keys, depths[0]
        for low, high, depth in zip(keys, (*keys[1:], None), self._depth.revisions, strict=True):
            if depth:
                async for row, _ in self._rows(*schema.version_rows(low, high)):
                    if self._end - depth <= (revision := schema.split_version(row)[1]) < self._end:
                        self._revisions.add(revision)

    def intervals(self) -> Iterable[tuple[int, int]]:
        """Return intervals [low, high) of revisions that together contain all messages."""
        # `find` scans the key index. If an earlier release deleted old index rows, the scan was incomplete, so return
        # the whole range of revisions.
        is_indexed = self._view.indexed_revision <= self._view.first_revision
        return self._revisions.intervals() if is_indexed else [(0, self._end)]

    def holds(self, key: bytes, revision: int) -> bool:
        return revision >= max(self._end - self._depth.at(key), self._view.pruned.at(key))

    def _depth_of(self, low: bytes, high: bytes | None, first: int) -> Horizon:
        if high is not None and high <= low:
            return Horizon()
        return Horizon.of([(low, self._end - first), *([] if high is None else [(high, 0)])])

    async def _needed(self) -> AsyncGenerator[Needed, None]:
        registered = set()
        async for _, value in self._task_rows(_QUEUES):
            queue = LedgerQueue.FromString(value)
            if queue.HasField("source"):
                registered.add(queue.source.name.encode())
                yield *range_bounds(queue.source.key, queue.source.range_end), self._first_unread(queue.source)
        # Older clients do not store the key range of an ordered subscription, so assume that it reads all keys.
        async for _, value in self._rows(*schema.latest_rows(SUBSCRIPTION_KEYS, schema.after(SUBSCRIPTION_KEYS))):
            if hides(self._view.ended, value):
                continue
            kv = KeyValue.FromString(value)
            if (offset := decode_offset(kv.value)) and kv.key.removeprefix(SUBSCRIPTION_KEYS) not in registered:
                yield b"", None, offset[0]
        # A subscription's offset is already past its waiting and dead-lettered messages, but they must be kept too.
        for kind in (DELIVERIES, UNSUCCESSFUL):
            async for row, _ in self._task_rows(kind):
                offset = message_offset(row.decode(errors="replace"))
                if offset and offset[0] < self._end and (event := self._view.get(schema.event_row(*offset))):
                    yield event_key(event), event_key(event) + b"\0", offset[0]

    def _first_unread(self, source: Subscription) -> int:
        offsets = [offset_of(self._view, source), *(key.place for key in source.deferred)]
        return min(offset.revision + (offset.sub == END_OF_REVISION) for offset in offsets)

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
