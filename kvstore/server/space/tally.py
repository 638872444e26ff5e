"""Running totals of the messages of topics, in the leader's memory. Each message is read once."""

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


class _Point(NamedTuple):
    row: bytes  # the row of a message's event
    messages: int  # the number of the topic's messages before this one; `size` is their bytes
    size: int


@final
class Series:
    """The messages of one topic."""

    def __init__(self) -> None:
        self._points: list[_Point] = []
        self._messages = self._size = 0
        self.last_deletion = 0  # the revision in which a key was last deleted

    def add(self, row: bytes, size: int) -> None:
        self._points.append(_Point(row, self._messages, self._size))
        self._messages += 1
        self._size += size
        if self._messages % (4 * PRECISION) == 0:
            self._thin_out()

    def _thin_out(self) -> None:
        """Drop some older samples, so that memory grows only logarithmically with the number of messages."""
        kept = self._points[:1]
        for point, following in pairwise(self._points[1:]):
            gap_without_point = following.messages - kept[-1].messages
            newer_messages = self._messages - following.messages
            if gap_without_point * PRECISION > newer_messages:
                kept.append(point)
        self._points[:-1] = kept[: len(self._points) - 1]

    def drop_before(self, row: bytes) -> None:
        del self._points[: bisect_left(self._points, (row,))]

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
        by_count = 0
        by_size = 0
        if messages:
            by_count = bisect_right(self._points, self._messages - messages, key=lambda point: point.messages)
        if size:
            by_size = bisect_right(self._points, self._size - size, key=lambda point: point.size)

        position = max(by_count, by_size)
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
        self._lengths = {len(prefix) for prefix in prefixes}
        self._next = start

    def covering(self, key: bytes) -> set[bytes]:
        """Return the prefixes with which the key begins."""
        return {key[:length] for length in self._lengths} & self.prefixes

    async def catch_up(self, store: MvccStore) -> None:
        """Count the messages that have been written since the last call."""
        end = schema.event_from(store.current_revision + 1)
        if self.prefixes:
            await self._read(store, TOPIC_KEYS, self._next, end)
        self._next = max(self._next, end)

    async def set_topics(self, store: MvccStore, prefixes: frozenset[bytes]) -> None:
        """Change the prefixes, which must be those of topics."""
        for prefix in self.prefixes - prefixes:
            self.series.pop((prefix, prefix), None)
        added = prefixes - self.prefixes
        self.prefixes = prefixes
        self._lengths = {len(prefix) for prefix in prefixes}
        budget = store.background_budget()
        for prefix in sorted(added):
            await self._read(store, prefix, schema.EVENT, self._next)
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
            is_dropped_by_limit = store.horizon.at(key) <= revision < store.pruned.at(key)
            if not is_dropped_by_limit:
                self.series[prefix, topic].add(row, stored_bytes(event_kv(event)))
