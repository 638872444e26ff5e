"""ReadPosition: which events of the history a subscription has yet to read.

A *row* is the key under which the history stores an event. Rows sort in the order of the changes, so an offset can be
expressed as the first unread row.

A consumer group may have *deferred* keys: slow keys, each with an offset of its own. If the group has read up to
revision 90, but the deferred key `k` only up to 50, then a change at revision 70 is unread only if it belongs to `k`.
"""

from collections import defaultdict
from typing import final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.services.topics.messages import ordering_digest
from kvstore.queues.state.topics.gaps import resume_revision, row_after
from kvstore.queues.state.topics.selection import is_of_kind, is_reclaimed
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.history.records import Records
from kvstore.store.state.mvcc.reads.search import StoredEvent
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.subscribed_keys import is_wanted, pattern_of


@final
class ReadPosition:
    def __init__(self, store: MvccStore, subscription: Subscription) -> None:
        self._store = store
        self._subscription = subscription
        self.key_range = range_bounds(subscription.key, subscription.range_end)
        self.offset_row = row_after(subscription.place)
        self._deferred_rows_by_digest = {key.order: row_after(key.place) for key in subscription.deferred}

    def first_unread_row(self) -> bytes:
        """Return the row before which the history has no unread event."""
        # The subscription resumes at its offset, or later if it has to skip pruned history.
        revision = resume_revision(self._subscription, self._subscription.place)
        resume_row = max(self.offset_row, schema.event_from(revision))
        # Its deferred keys may lag behind that.
        oldest_row = min([resume_row, *self._deferred_rows_by_digest.values()])

        first_kept_revision = max(self._store.horizon.highest(*self.key_range), 1)
        return max(oldest_row, schema.event_from(first_kept_revision))

    def count_unread(self, events: list[StoredEvent]) -> int:
        """Count the events that the subscription wants and has not read."""
        records = Records(self._store)
        pattern = pattern_of(self._subscription)
        rows_by_key: defaultdict[bytes, list[bytes]] = defaultdict(list)
        for row, event in events:
            if pattern is not None and is_reclaimed(records, row, event):
                continue  # subscribers of topics do not get the deletes with which the cluster frees space
            if is_of_kind(self._subscription.kind, event):
                rows_by_key[event_key(event)].append(row)

        unread = 0
        for key, rows in rows_by_key.items():
            if is_wanted(pattern, key):
                offset_row = self._offset_row_of(key)
                unread += len([row for row in rows if row >= offset_row])
        return unread

    def _offset_row_of(self, key: bytes) -> bytes:
        if not self._deferred_rows_by_digest:
            return self.offset_row
        digest = ordering_digest(SUBSCRIPTION_QUEUE + self._subscription.name, key)
        return self._deferred_rows_by_digest.get(digest, self.offset_row)
