"""Reads the store's events (the changes of keys) as rows of a snapshot file in etcd's format.

The store retains events before its compact revision, which etcd does not. So each event goes to one of three places:

    `key_rows`              the events that etcd would still have: the uncompacted ones, and the *survivors*
    `topic_message_rows`    the other events that a topic or a subscription still needs
    nowhere                 the rest

A survivor is a compacted event that etcd's compaction keeps, above all the put that holds a key's value at the compact
revision. A `Budget` is a time slice: once it is spent, the work pauses so that the event loop can run.
"""

from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from itertools import chain
from typing import Final, Protocol, final

from kvstore.operations.backup.etcd import schema as etcd_schema
from kvstore.operations.backup.etcd.messages import Messages
from kvstore.operations.backup.etcd.revisions import Survivors
from kvstore.store.state.mvcc import schema as store_schema
from kvstore.store.state.mvcc.encoding import event_key, event_kv, field, is_delete
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import ReadView

_CHUNK: Final = 256  # rows that are read from the store at once
_KEY_TAG: Final = b"\x0a"  # KeyValue.key, the only field that etcd stores for a deletion

RowChunks = AsyncGenerator[list[tuple[bytes, bytes]]]  # lists of (key, value), which may be empty


class _EventFilter(Protocol):
    def __call__(self, key: bytes, revision: int, sub: int, is_deletion: bool, /) -> bool:
        """Whether to include a compacted event. `sub` is its position within the revision."""


@final
class SnapshotEvents:
    """The events of one snapshot file. Create it with `select`."""

    def __init__(self, view: ReadView, survivors: Survivors, topic_messages: Messages) -> None:
        self._view = view
        self._survivors = survivors
        self._topic_messages = topic_messages

    @staticmethod
    async def select(view: ReadView, time_budget: Budget) -> SnapshotEvents:
        """Scan the store for the compacted events that the file must keep."""
        survivors = Survivors(view)
        await survivors.find(time_budget)  # each `find` stores its result in its object
        topic_messages = Messages(view, time_budget)
        await topic_messages.find()
        return SnapshotEvents(view, survivors, topic_messages)

    def key_rows(self) -> RowChunks:
        uncompacted = (self._view.compact_revision + 1, self._view.current_revision + 1)
        intervals = chain(self._survivors.revisions.intervals(), [uncompacted])
        return self._rows(intervals, self._survivors.includes)

    def topic_message_rows(self) -> RowChunks:
        return self._rows(self._topic_messages.intervals(), self._is_only_topic_message)

    async def has_topic_messages(self, time_budget: Budget) -> bool:
        async with aclosing(self.topic_message_rows()) as chunks:
            async for chunk in chunks:
                if chunk:
                    return True
                await time_budget.pause_if_spent()
        return False

    def _is_only_topic_message(self, key: bytes, revision: int, sub: int, is_deletion: bool) -> bool:
        if not self._topic_messages.includes(key, revision):
            return False
        return not self._survivors.includes(key, revision, sub, is_deletion)

    async def _rows(self, intervals: Iterable[tuple[int, int]], includes: _EventFilter) -> RowChunks:
        """Yield the rows of the revision intervals [low, high), in the order of revisions."""
        for low, high in intervals:
            scan = self._view.scan(store_schema.event_from(low), store_schema.event_from(high))
            while events := scan.rows(_CHUNK):
                yield self._etcd_rows(events, includes)

    def _etcd_rows(self, events: list[tuple[bytes, bytes]], includes: _EventFilter) -> list[tuple[bytes, bytes]]:
        rows = []
        compact_revision = self._view.compact_revision
        for store_row, event in events:
            revision, sub = store_schema.split_event(store_row)
            is_deletion = is_delete(event)
            if revision <= compact_revision and not includes(event_key(event), revision, sub, is_deletion):
                continue
            if is_deletion:
                rows.append((etcd_schema.tombstone_row(revision, sub), field(_KEY_TAG, event_key(event))))
            else:
                rows.append((etcd_schema.revision_row(revision, sub), event_kv(event)))
        return rows
