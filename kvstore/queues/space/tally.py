"""Running totals of the messages of topics, in the leader's memory. Each message is read once.

A message is the *event* of a put to a topic's key. The rows of events sort by revision, so a row also serves as a
position in the history.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from itertools import pairwise
from typing import Final, NamedTuple, final

from kvstore.common.queues.topics import topic_prefix
from kvstore.common.reserved import TOPIC_KEYS
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.store.state.mvcc.quotas import stored_bytes
from kvstore.store.state.mvcc.reads.search import EventSearch
from kvstore.store.state.mvcc.store import MvccStore

PRECISION: Final = 1024  # number of newest messages counted exactly; older counts are accurate to 1/PRECISION
_THINNING_FACTOR: Final = 4  # a series is thinned out whenever it has grown by this many times PRECISION


class _Point(NamedTuple):
    """The running totals just before one message."""

    row: bytes  # the row of the message's event
    messages_before: int
    bytes_before: int


@final
class Series:
    """Tells how many messages and bytes one topic has from a given message on.

    For example, messages of 10, 20 and 30 bytes have points with 0, 10 and 30 bytes before them, and the total is 60.
    So the topic has 60 - 10 = 50 bytes from the second message on.
    """

    def __init__(self) -> None:
        self._points: list[_Point] = []  # oldest first
        # These two never decrease, even when messages are dropped.
        self._added_messages = 0
        self._added_bytes = 0
        self.last_deletion = 0  # the revision in which a key was last deleted

    def add(self, row: bytes, size: int) -> None:
        self._points.append(_Point(row, self._added_messages, self._added_bytes))
        self._added_messages += 1
        self._added_bytes += size
        if self._added_messages % (_THINNING_FACTOR * PRECISION) == 0:
            self._thin_out()

    def _thin_out(self) -> None:
        """Drop some older points, so that memory grows only logarithmically with the number of messages.

        Where 100 * PRECISION newer messages follow, the points may be 100 messages apart. The oldest point and the
        newest always stay.
        """
        if len(self._points) <= 2:
            return
        kept = [self._points[0]]
        for point, next_point in pairwise(self._points[1:]):
            gap_without_point = next_point.messages_before - kept[-1].messages_before
            newer_messages = self._added_messages - next_point.messages_before
            allowed_gap = newer_messages // PRECISION
            if gap_without_point > allowed_gap:
                kept.append(point)
        self._points = [*kept, self._points[-1]]

    def drop_before(self, row: bytes) -> None:
        del self._points[: bisect_left(self._points, row, key=lambda point: point.row)]

    def has_before(self, row: bytes) -> bool:
        return bool(self._points) and self._points[0].row < row

    @property
    def total_bytes(self) -> int:
        """The bytes of the messages' keys and values. Old messages are only sampled, so this may be slightly low."""
        return self._added_bytes - self._points[0].bytes_before if self._points else 0

    def bytes_before(self, revision: int) -> int:
        """Return the bytes of the messages before this revision."""
        count = bisect_left(self._points, schema.event_from(revision), key=lambda point: point.row)
        if count == len(self._points):
            return self.total_bytes
        return self._points[count].bytes_before - self._points[0].bytes_before

    def revision_after(self, size: int) -> int | None:
        """Return the revision of the first message that has `size` bytes before it, if there is one."""
        if not self._points:
            return None
        count = bisect_left(self._points, self._points[0].bytes_before + size, key=lambda point: point.bytes_before)
        if count == len(self._points):
            return None
        revision, _ = schema.split_event(self._points[count].row)
        return revision

    def first_to_keep(self, max_messages: int, max_bytes: int) -> int:
        """Return the revision of the oldest message that the limits keep, or 0 if the topic reaches neither limit.

        With messages at the revisions 5, 7 and 9, and `max_messages` 2, that is 7. A limit of 0 means no limit.
        """
        # The first `end` points have no more than the excess before them. The last of them becomes the start.
        end = 0
        if max_messages:
            excess_messages = self._added_messages - max_messages
            end = bisect_right(self._points, excess_messages, key=lambda point: point.messages_before)
        if max_bytes:
            excess_bytes = self._added_bytes - max_bytes
            end_for_bytes = bisect_right(self._points, excess_bytes, key=lambda point: point.bytes_before)
            end = max(end, end_for_bytes)  # the stricter limit decides

        if end == 0:
            return 0
        revision, _ = schema.split_event(self._points[end - 1].row)
        return revision


class SeriesKey(NamedTuple):
    prefix: bytes  # one of the tally's prefixes
    topic: bytes  # what all keys of the topic begin with


@final
class Tally:
    """Counts the messages under some prefixes, from the event row `start` on, in a series for each prefix and topic.

    Quotas pass their prefixes to the constructor, and each may cover several topics. The limits of topics count exactly
    one topic per prefix, and use `set_topics` and `of_topic`.
    """

    def __init__(self, prefixes: frozenset[bytes] = frozenset(), start: bytes = schema.EVENT) -> None:
        self.prefixes = prefixes
        self.series: dict[SeriesKey, Series] = defaultdict(Series)
        self._prefix_lengths = {len(prefix) for prefix in prefixes}
        self._next_row = start  # the first event row that has not been counted

    def covering(self, key: bytes) -> set[bytes]:
        """Return the prefixes with which the key begins."""
        return {key[:length] for length in self._prefix_lengths} & self.prefixes

    async def catch_up(self, store: MvccStore) -> None:
        """Count the messages that have been written since the last call."""
        end = schema.event_from(store.current_revision + 1)
        if self.prefixes:
            await self._count_events(store, TOPIC_KEYS, self._next_row, end)
        self._next_row = max(self._next_row, end)

    async def set_topics(self, store: MvccStore, topics: frozenset[bytes]) -> None:
        """Count exactly these topics from now on, including the past messages of the new ones."""
        for topic in self.prefixes - topics:
            self.series.pop(SeriesKey(prefix=topic, topic=topic), None)
        added = topics - self.prefixes
        self.prefixes = topics
        self._prefix_lengths = {len(topic) for topic in topics}
        budget = store.background_budget()
        for topic in sorted(added):
            await self._count_events(store, topic, schema.EVENT, self._next_row)
            await budget.pause_if_spent()

    def of_topic(self, topic: bytes) -> Series:
        return self.series[SeriesKey(prefix=topic, topic=topic)]

    async def _count_events(self, store: MvccStore, under: bytes, first: bytes, end: bytes) -> None:
        search = EventSearch(under, schema.after(under), first, end)
        budget = store.background_budget()
        while not search.done:
            for row, event in search.step(store):
                self._count_event(store, row, event)
            await budget.pause_if_spent()

    def _count_event(self, store: MvccStore, row: bytes, event: bytes) -> None:
        key = event_key(event)
        topic = topic_prefix(key)
        if not topic:
            return

        revision, _ = schema.split_event(row)
        for prefix in self.covering(key):
            if is_delete(event):
                self.series[SeriesKey(prefix, topic)].last_deletion = revision
            elif not _is_dropped_by_limit(store, key, revision):
                self.series[SeriesKey(prefix, topic)].add(row, stored_bytes(event_kv(event)))


def _is_dropped_by_limit(store: MvccStore, key: bytes, revision: int) -> bool:
    """Whether the limits of its topic have already dropped a message whose event is still on disk.

    before history_start          not dropped: pruning has left this event because it is its key's value
    before first_kept_by_limits   dropped, and about to leave the disk
    from then on                  not dropped
    """
    history_start = store.horizon.at(key)
    if revision < history_start:
        return False
    first_kept_by_limits = store.pruned.at(key)
    return revision < first_kept_by_limits
