"""Measures the history that subscriptions hold beyond the retention policy.

A subscription *holds* the history of its own range of keys, from the oldest change that it needs. A *backlog* is what
is held of one topic, or of the range of a subscription to ordinary keys. Several subscriptions to one topic share it.

The range of a pattern such as `*.paid` also has topics that do not match, and the ids of messages. Their changes are
*strays*: they count for nobody, and are pruned like the messages that a topic's limit has dropped.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.queues.topics import topic_prefix
from kvstore.common.reserved import TOPIC_KEYS
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.space.tally import Series
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.size import CHANGE_BYTES
from kvstore.store.state.mvcc.live import MARK_BYTES
from kvstore.store.state.mvcc.reads.search import EventSearch
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.subscribed_keys import may_read

_ALL_KEYS: Final = b""  # in place of a topic's prefix, for a subscription to ordinary keys


def wants(subscription: Subscription, prefix: bytes) -> bool:
    """Whether a subscription reads a topic, or the ids of a topic's messages."""
    is_topic = bool(topic_prefix(prefix))
    return (is_topic or not subscription.pattern) and may_read(subscription, prefix)


class Range(NamedTuple):
    low: bytes
    high: bytes | None  # None if the range has no end
    has_topics: bool  # whether it is that of a subscription to topics


class Hold(NamedTuple):
    """The history that a subscription needs: that of its keys, from `revision` on."""

    revision: int
    subscription: Subscription

    @property
    def range(self) -> Range:
        low, high = range_bounds(self.subscription.key, self.subscription.range_end)
        has_only_topics = low.startswith(TOPIC_KEYS) and high is not None and high <= schema.after(TOPIC_KEYS)
        return Range(low, high, has_only_topics and bool(self.subscription.pattern))


class Backlog(NamedTuple):
    topic: bytes  # its prefix, or empty for ordinary keys
    holds: list[Hold]  # the oldest first
    size: int
    series: Series
    end_revision: int

    def revision_after(self, size: int) -> int:
        """Return the revision at which the backlog begins once it has lost its oldest `size` bytes."""
        revision = self.series.revision_after(self.series.bytes_before(self.holds[0].revision) + size)
        return min(revision or self.end_revision, self.end_revision)


class Measurement(NamedTuple):
    backlogs: list[Backlog]
    strays: list[bytes]  # the prefixes whose strays are worth pruning, the largest first


@final
class _Window:
    """The sizes of the changes in one range of keys, between two revisions that move forward. Each is read once."""

    def __init__(self, keys: Range, first_revision: int) -> None:
        self._keys = keys
        self.first_revision = first_revision
        self._end_revision = first_revision
        self.series: dict[bytes, Series] = defaultdict(Series)  # by the prefix of a topic or of its ids

    async def advance(self, store: MvccStore, first_revision: int, end_revision: int, budget: Budget) -> None:
        self.first_revision = first_revision
        first_missing = max(first_revision, self._end_revision)
        if first_missing < end_revision:
            await self._count(store, first_missing, end_revision, budget)
            self._end_revision = end_revision
        for prefix, series in list(self.series.items()):
            first_stored = store.pruned.at(prefix) if prefix else 0
            series.drop_before(schema.event_from(max(first_revision, first_stored)))
            if not series.total_bytes:
                del self.series[prefix]
            await budget.pause_if_spent()

    async def _count(self, store: MvccStore, first: int, end: int, budget: Budget) -> None:
        prunable = store.kept.spared(Horizon(revisions=(end,)))  # kept history stays anyway
        search = EventSearch(self._keys.low, self._keys.high, schema.event_from(first), schema.event_from(end))
        while not search.done:
            for row, event in search.step(store):
                key = event_key(event)
                prefix = _first_part(key) if self._keys.has_topics else _ALL_KEYS
                if prefix is not None and prunable.at(key):
                    self.series[prefix].add(row, len(event) + len(key) + CHANGE_BYTES)
            await budget.pause_if_spent()


def _first_part(key: bytes) -> bytes | None:
    """Return the prefix of the topic or of the ids to which a key under TOPIC_KEYS belongs."""
    slash = key.find(b"/", len(TOPIC_KEYS))
    return None if slash < 0 else key[: slash + 1]


@final
class UnreadBacklogs:
    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._windows: dict[Range, _Window] = {}

    async def measure(self, holds: Sequence[Hold], policy_horizon: Horizon) -> Measurement:
        """Measure what the holds keep of the history that `policy_horizon` would prune."""
        holds_by_range: dict[Range, list[Hold]] = defaultdict(list)
        for hold in _oldest_first(holds):
            holds_by_range[hold.range].append(hold)
        self._windows = {keys: window for keys, window in self._windows.items() if keys in holds_by_range}
        readers = _TopicReaders(holds_by_range)

        budget = self._store.background_budget()
        backlogs: dict[Range | bytes, Backlog] = {}
        strays: dict[bytes, int] = {}
        for keys, range_holds in holds_by_range.items():
            end = policy_horizon.highest(keys.low, keys.high)
            window = await self._advance(keys, range_holds[0].revision, end, budget)
            for prefix, series in window.series.items():
                needed_by = readers.of(prefix) if keys.has_topics else range_holds
                unneeded_bytes = series.bytes_before(needed_by[0].revision if needed_by else end)
                if unneeded_bytes >= MARK_BYTES:
                    strays[prefix] = unneeded_bytes
                size = series.bytes_before(end) - unneeded_bytes
                # If a topic lies in several ranges, the window that begins first has all of its backlog.
                known = backlogs.get(prefix or keys)
                if size > (known.size if known else 0):
                    backlogs[prefix or keys] = Backlog(prefix, needed_by, size, series, end)
                await budget.pause_if_spent()
        return Measurement(list(backlogs.values()), sorted(strays, key=strays.__getitem__, reverse=True))

    async def _advance(self, keys: Range, first_revision: int, end_revision: int, budget: Budget) -> _Window:
        window = self._windows.pop(keys, None)
        if window is None or window.first_revision > first_revision:  # a window cannot move back
            window = _Window(keys, first_revision)
        await window.advance(self._store, first_revision, end_revision, budget)
        self._windows[keys] = window
        return window


@final
class _TopicReaders:
    """Finds the holds of a topic without testing those of every other topic."""

    def __init__(self, holds_by_range: dict[Range, list[Hold]]) -> None:
        self._of_one_topic: dict[bytes, list[Hold]] = defaultdict(list)
        self._of_patterns: list[Hold] = []
        for keys, holds in holds_by_range.items():
            topic = topic_prefix(keys.low)
            if keys.has_topics and topic and keys.high == schema.after(topic):
                self._of_one_topic[topic] += holds
            elif keys.has_topics:
                self._of_patterns += holds

    def of(self, prefix: bytes) -> list[Hold]:
        matching = [hold for hold in self._of_patterns if wants(hold.subscription, prefix)]
        return _oldest_first(self._of_one_topic.get(prefix, []) + matching)


def _oldest_first(holds: Iterable[Hold]) -> list[Hold]:
    return sorted(holds, key=lambda hold: (hold.revision, hold.subscription.name))
