"""Running totals of the messages of topics, in the leader's memory. Each message is read once.

A message is the *event* of a put to a topic's key. The rows of events sort by revision, so a row also serves as a
position in the history.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from itertools import pairwise
from typing import Final, NamedTuple, final

from kvstore.common.reserved import TOPIC_KEYS
from kvstore.common.topics import topic_prefix
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.mvcc.quotas import stored_bytes
from kvstore.mvcc.reads.search import EventSearch
from kvstore.mvcc.store import MvccStore

PRECISION: Final = 1024  # number of newest messages counted exactly; older counts are accurate to 1/PRECISION


class _Sample(NamedTuple):
    """The running totals just before one message."""

    row: bytes  # the row of a message's event
    messages: int  # the number of the topic's messages before this one; `size` is their bytes
    size: int


@final
class Series:
    """The messages of one topic. The current totals less those of a sample give the amount from that sample on."""

    def __init__(self) -> None:
        self._points: list[_Sample] = []  # the samples, oldest first
        self._messages = self._size = 0  # the totals of all messages ever added, including dropped ones
        self.last_deletion = 0  # the revision in which a key was last deleted

    def add(self, row: bytes, size: int) -> None:
        self._points.append(_Sample(row, self._messages, self._size))
        self._messages += 1
        self._size += size
        if self._messages % (4 * PRECISION) == 0:
            self._thin_out()

    def _thin_out(self) -> None:
        """Drop some older samples, so that memory grows only logarithmically with the number of messages."""
        kept = self._points[:1]
        for sample, following in pairwise(self._points[1:]):
            gap_without_sample = following.messages - kept[-1].messages
            newer_messages = self._messages - following.messages
            if gap_without_sample * PRECISION > newer_messages:
                kept.append(sample)
        self._points[:-1] = kept[: len(self._points) - 1]  # the newest sample always stays

    def drop_before(self, row: bytes) -> None:
        del self._points[: bisect_left(self._points, row, key=lambda sample: sample.row)]

    def has_before(self, row: bytes) -> bool:
        return bool(self._points) and self._points[0].row < row

    @property
    def size(self) -> int:
        """The bytes of the messages' keys and values. Old messages are only sampled, so this may be slightly low."""
        return self._size - self._points[0].size if self._points else 0

    def first_to_keep(self, messages: int, size: int) -> int:
        """Return the latest revision from which the topic has at least `messages` messages or `size` bytes.

        Returns 0 if the topic reaches neither limit. A limit of 0 means no limit.
        """
        # For each limit, count the samples from which on the topic reaches that limit.
        by_count = 0
        by_size = 0
        if messages:
            by_count = bisect_right(self._points, self._messages - messages, key=lambda sample: sample.messages)
        if size:
            by_size = bisect_right(self._points, self._size - size, key=lambda sample: sample.size)

        position = max(by_count, by_size)  # the stricter limit decides
        if not position:
            return 0
        revision, _ = schema.split_event(self._points[position - 1].row)
        return revision


@final
class Tally:
    """The messages under some prefixes, from the event row `start` on."""

    def __init__(self, prefixes: frozenset[bytes] = frozenset(), start: bytes = schema.EVENT) -> None:
        self.prefixes = prefixes
        # Keyed by (prefix in `prefixes`, topic prefix)
        self.series: dict[tuple[bytes, bytes], Series] = defaultdict(Series)
        self._prefix_lengths = {len(prefix) for prefix in prefixes}
        self._next_row = start  # the first event row that has not been counted

    def covering(self, key: bytes) -> set[bytes]:
        """Return the prefixes with which the key begins."""
        return {key[:length] for length in self._prefix_lengths} & self.prefixes

    async def catch_up(self, store: MvccStore) -> None:
        """Count the messages that have been written since the last call."""
        end = schema.event_from(store.current_revision + 1)
        if self.prefixes:
            await self._read(store, TOPIC_KEYS, self._next_row, end)
        self._next_row = max(self._next_row, end)

    async def set_topics(self, store: MvccStore, prefixes: frozenset[bytes]) -> None:
        """Change the prefixes, which must each be that of one topic, and count the past messages of the new ones."""
        for prefix in self.prefixes - prefixes:
            self.series.pop((prefix, prefix), None)
        added = prefixes - self.prefixes
        self.prefixes = prefixes
        self._prefix_lengths = {len(prefix) for prefix in prefixes}
        budget = store.background_budget()
        for prefix in sorted(added):
            await self._read(store, prefix, schema.EVENT, self._next_row)
            await budget.pause_if_spent()

    async def _read(self, store: MvccStore, prefix: bytes, first: bytes, end: bytes) -> None:
        search = EventSearch(prefix, schema.after(prefix), first, end)
        budget = store.background_budget()
        while not search.done:
            for row, event in search.step(store):
                self._add(store, row, event)
            await budget.pause_if_spent()

    def _add(self, store: MvccStore, row: bytes, event: bytes) -> None:
        key = event_key(event)
        topic = topic_prefix(key)
        if not topic:
            return

        for prefix in self.covering(key):
            revision, _ = schema.split_event(row)
            if is_delete(event):
                self.series[prefix, topic].last_deletion = revision
                continue
            # Only a topic's limits prune a key beyond the revision at which the history begins.
            is_dropped_by_limit = store.horizon.at(key) <= revision < store.pruned.at(key)
            if not is_dropped_by_limit:
                self.series[prefix, topic].add(row, stored_bytes(event_kv(event)))
