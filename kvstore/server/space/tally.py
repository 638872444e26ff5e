"""Running totals of the messages of topics, in the leader's memory. Each event of the log is read once."""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from itertools import pairwise
from typing import Final, NamedTuple, final

from kvstore.common.reserved import TOPIC_KEYS
from kvstore.common.topics import topic_prefix
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.mvcc.history.log import indexed_rows
from kvstore.mvcc.quotas import stored_bytes
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.walk import walk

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
        self._messages, self._size = self._messages + 1, self._size + size
        if self._messages % (4 * PRECISION) == 0:
            self._thin_out()

    def _thin_out(self) -> None:
        """Drop some older samples, so that memory grows only logarithmically with the number of messages."""
        kept = self._points[:1]
        for point, following in pairwise(self._points[1:]):
            if (following.messages - kept[-1].messages) * PRECISION > self._messages - following.messages:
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
        points = self._points
        by_count = bisect_right(points, self._messages - messages, key=lambda one: one.messages) if messages else 0
        by_size = bisect_right(points, self._size - size, key=lambda one: one.size) if size else 0
        at = max(by_count, by_size)
        return schema.split_event(points[at - 1].row)[0] if at else 0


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
        return {key[:length] for length in self._lengths} & self.prefixes

    async def catch_up(self, store: MvccStore) -> None:
        await self._read(store, schema.event_from(store.current_revision + 1))

    async def set_topics(self, store: MvccStore, prefixes: frozenset[bytes]) -> None:
        """Change the prefixes, which must be those of topics.

        All events are read again only if a newly added topic has many messages.
        """
        for prefix in self.prefixes - prefixes:
            self.series.pop((prefix, prefix), None)
        added, large, budget = prefixes - self.prefixes, set(), store.background_budget()
        self.prefixes, self._lengths = prefixes, {len(prefix) for prefix in prefixes}
        for prefix in sorted(added):
            rows = await indexed_rows(store, prefix, schema.after(prefix), schema.event_from(0), self._next)
            if rows is None or store.compacted_revision:
                large.add(prefix)
                continue
            for row in rows:
                self._add(store, row, store.get(row) or b"")
                await budget.pause_if_spent()
        rest = Tally(frozenset(large))
        await rest._read(store, self._next)
        self.series.update(rest.series)

    async def _read(self, store: MvccStore, end: bytes) -> None:
        if self.prefixes:
            async for rows in walk(store.scan, self._next, end, store.background_budget()):
                for row, event in rows:
                    self._add(store, row, event)
        self._next = max(self._next, end)

    def _add(self, store: MvccStore, row: bytes, event: bytes) -> None:
        if TOPIC_KEYS in event and (topic := topic_prefix(key := event_key(event))):
            for prefix in self.covering(key):
                if is_delete(event):
                    self.series[prefix, topic].last_deletion = schema.split_event(row)[0]
                # Skip messages that were pruned early because a topic's limit dropped them.
                elif not store.horizon.at(key) <= schema.split_event(row)[0] < store.pruned.at(key):
                    self.series[prefix, topic].add(row, stored_bytes(event_kv(event)))
