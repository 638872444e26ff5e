"""Horizon: a revision for every key, such as the one at which its history begins.

    revision   40 |         +-------+
               10 |---------+       +--------
                  ""      logs/   logs0          key

A step is a range of keys with the same revision. Steps arise where a prefix has its own maximum age. How far the
history is pruned is stored as steps and not by prefix, so that it stays correct when the retention policy changes.

A topic with limits may begin later than its step. The field `topics` has that start, which applies only to ranges
within the topic. For example, if a topic in the first step begins at revision 25, then `highest` returns 25 for its
keys, but 10 for the whole step. So a topic's limits never make a wider read fail.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import final

from kvstore.common.queues.topics import topic_prefix
from kvstore.pb.command_pb2 import HistoryHorizon, TopicStart
from kvstore.store.state.mvcc import schema

# History that must be retained: (the oldest revision, the low key, the high key or None if there is no upper bound).
Hold = tuple[int, bytes, bytes | None]


@final
@dataclass(frozen=True, slots=True)
class Horizon:
    keys: tuple[bytes, ...] = (b"",)  # the first key of each step, in order; a step is a key range with one revision
    revisions: tuple[int, ...] = (0,)  # the revision of each step; 0 prunes nothing
    # Maps a topic's prefix to the first revision that the topic retains.
    # Equality ignores this field, because only the steps decide which rows are deleted.
    topics: dict[bytes, int] = field(default_factory=dict, compare=False)

    @staticmethod
    def of(steps: Iterable[tuple[bytes, int]]) -> Horizon:
        """Build a horizon from (key, revision) steps. Earlier keys get revision 0, and equal neighbours are merged."""
        keys: list[bytes] = []
        revisions: list[int] = []
        revision_from = {b"": 0} | dict(steps)
        for key, revision in sorted(revision_from.items()):
            if not revisions or revision != revisions[-1]:
                keys.append(key)
                revisions.append(revision)
        return Horizon(tuple(keys), tuple(revisions))

    @staticmethod
    def of_prefixes(revisions: Mapping[bytes, int]) -> Horizon:
        """Build a horizon in which each key has the revision of its longest prefix. The empty prefix is required."""
        return Horizon.of(prefix_steps(revisions).items())

    @staticmethod
    def of_range(low: bytes, high: bytes | None, revision: int) -> Horizon:
        """Build a horizon in which the keys [low, high) have `revision`, and all others have 0."""
        if high is None:
            return Horizon.of([(low, revision)])
        if high <= low:
            return Horizon()
        return Horizon.of([(low, revision), (high, 0)])

    @staticmethod
    def decode(message: HistoryHorizon, min_revision: int = 0) -> Horizon:
        """Build a horizon from its message. No key gets a revision below `min_revision`."""
        steps = Horizon.of(zip(message.keys, message.revisions, strict=True))
        topics = {topic.prefix: topic.revision for topic in message.topics}
        decoded = Horizon(steps.keys, steps.revisions, topics)
        floor = Horizon(revisions=(min_revision,))
        return decoded.raised(floor)

    def encode(self) -> HistoryHorizon:
        topics = [TopicStart(prefix=prefix, revision=revision) for prefix, revision in sorted(self.topics.items())]
        return HistoryHorizon(keys=self.keys, revisions=self.revisions, topics=topics)

    def at(self, key: bytes) -> int:
        """Return the revision of the step that contains `key`."""
        return self.revisions[bisect_right(self.keys, key) - 1]

    def ranges(self) -> Iterable[tuple[bytes, bytes | None, int]]:
        """Return each step as (low key, high key, revision). The last step has no upper bound."""
        highs: list[bytes | None] = [*self.keys[1:], None]
        return zip(self.keys, highs, self.revisions, strict=True)

    def highest(self, low: bytes = b"", high: bytes | None = None) -> int:
        """Return the highest revision among the keys of [low, high). By default, the range covers all keys."""
        highest = max([self.revisions[step] for step in self._overlapping_steps(low, high)])
        if not self.topics or high is None:
            return highest

        topic = topic_prefix(low)  # empty unless `low` is a key of a topic
        if topic and high <= schema.after(topic):  # the range lies within one topic
            return max(highest, self.topics.get(topic, 0))
        return highest

    def _overlapping_steps(self, low: bytes, high: bytes | None) -> range:
        """Return the positions of the steps that overlap [low, high). There is always at least one."""
        first = bisect_right(self.keys, low) - 1
        if high is None:
            return range(first, len(self.keys))
        end = bisect_left(self.keys, high)
        return range(first, max(end, first + 1))

    def zip_steps(self, other: Horizon) -> list[tuple[bytes, int, int]]:
        """Return the steps of both horizons as (first key, this horizon's revision, the other's revision)."""
        return [(key, self.at(key), other.at(key)) for key in sorted({*self.keys, *other.keys})]

    def raised(self, other: Horizon) -> Horizon:
        """Return a horizon in which each key and each topic has the later of its two revisions."""
        steps = Horizon.of((key, max(ours, theirs)) for key, ours, theirs in self.zip_steps(other))
        topics = {}
        for topic in sorted({*self.topics, *other.topics}):
            start = max(self.topics.get(topic, 0), other.topics.get(topic, 0))
            if start > steps.at(topic):  # otherwise the topic needs no start of its own
                topics[topic] = start
        return Horizon(steps.keys, steps.revisions, topics)

    def held(self, holds: Sequence[Hold]) -> Horizon:
        """Return only the steps, without `topics`, lowered for exactly the keys of `holds`."""
        edges = {edge for _, low, high in holds for edge in (low, high) if edge is not None}
        keys = tuple(sorted({*self.keys, *edges}))
        split = Horizon(keys, tuple(self.at(key) for key in keys))
        revisions = list(split.revisions)
        for revision, low, high in holds:
            for step in split._overlapping_steps(low, high):
                revisions[step] = min(revisions[step], revision)
        return Horizon.of(zip(keys, revisions, strict=True))

    def capped(self, revision: int) -> Horizon:
        """Return only the steps, without `topics`, lowered to at most `revision`."""
        return Horizon.of((key, min(ours, revision)) for key, ours in zip(self.keys, self.revisions, strict=True))


def prefix_steps(value_by_prefix: Mapping[bytes, int]) -> dict[bytes, int]:
    """Give each key the value of its longest prefix, and return the value of each step by its first key.

    For example, {"": 10, "logs/": 40} becomes {"": 10, "logs/": 40, "logs0": 10}.
    """
    first_keys = set(value_by_prefix)
    for prefix in value_by_prefix:
        if prefix.strip(b"\xff"):  # otherwise no key comes after the keys of this prefix
            first_keys.add(schema.after(prefix))

    steps = {}
    for first_key in first_keys:
        longest_prefix = max(filter(first_key.startswith, value_by_prefix), key=len)
        steps[first_key] = value_by_prefix[longest_prefix]
    return steps
