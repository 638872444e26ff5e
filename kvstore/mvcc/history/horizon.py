"""Horizon: a revision for every key, such as the one at which its history begins.

    revision   40 |         +-------+
               10 |---------+       +--------
                  ""      logs/   logs0          key

A step is a range of keys with the same revision. Steps arise where a prefix has its own maximum age. How far the
history is pruned is stored as steps and not by prefix, so that it stays correct when the retention policy changes.

A topic with limits may begin later than its step, and even after the compact revision. That start applies only to
reads of that one topic. If it were a step of `MvccStore.horizon`, a read of a wider range would lose the changes of all
its other keys too. Instead, the topic's old messages are deleted up to `MvccStore.pruned`, and wider reads skip them.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import final

from kvstore.common.topics import topic_prefix
from kvstore.mvcc import schema
from kvstore.pb.command_pb2 import HistoryHorizon, TopicStart


@final
@dataclass(frozen=True, slots=True)
class Horizon:
    keys: tuple[bytes, ...] = (b"",)  # the first key of each step, in order; a step is a key range with one revision
    revisions: tuple[int, ...] = (0,)  # the revision of each step; 0 prunes nothing
    # Maps a topic's prefix to the first revision that the topic retains.
    topics: dict[bytes, int] = field(default_factory=dict, compare=False)

    @staticmethod
    def of(steps: Iterable[tuple[bytes, int]]) -> "Horizon":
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
    def of_prefixes(revisions: Mapping[bytes, int]) -> "Horizon":
        """Build a horizon in which each key has the revision of its longest prefix. The empty prefix is required."""
        # A key's longest prefix can change only where the keys of a prefix begin or end.
        step_starts = set(revisions)
        for prefix in revisions:
            if prefix.strip(b"\xff"):  # otherwise no key comes after the keys of this prefix
                step_starts.add(schema.after(prefix))

        steps = []
        for step_start in step_starts:
            longest_prefix = max(filter(step_start.startswith, revisions), key=len)
            steps.append((step_start, revisions[longest_prefix]))
        return Horizon.of(steps)

    @staticmethod
    def decode(message: HistoryHorizon, least: int = 0) -> "Horizon":
        """Build a horizon from its message. No key gets a revision below `least`."""
        steps = Horizon.of(zip(message.keys, message.revisions, strict=True))
        topics = {topic.prefix: topic.revision for topic in message.topics}
        return steps.raised(Horizon(revisions=(least,), topics=topics))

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

    def zip_steps(self, other: "Horizon") -> list[tuple[bytes, int, int]]:
        """Return the steps of both horizons as (first key, this horizon's revision, the other's revision)."""
        return [(key, self.at(key), other.at(key)) for key in sorted({*self.keys, *other.keys})]

    def raised(self, other: "Horizon") -> "Horizon":
        """Return a horizon in which each key has the later of its two revisions."""
        steps = Horizon.of((key, max(ours, theirs)) for key, ours, theirs in self.zip_steps(other))
        topics = {}
        for topic in sorted({*self.topics, *other.topics}):
            start = max(self.topics.get(topic, 0), other.topics.get(topic, 0))
            if start > steps.at(topic):  # otherwise the topic needs no start of its own
                topics[topic] = start
        return Horizon(steps.keys, steps.revisions, topics)

    def held(self, holds: Sequence[tuple[int, bytes, bytes | None]]) -> "Horizon":
        """Return a horizon that is lowered so that it prunes none of the history in `holds`.

        Each hold is (oldest revision to retain, low key, high key or None).
        """
        revisions = list(self.revisions)
        for revision, low, high in holds:
            for step in self._overlapping_steps(low, high):
                revisions[step] = min(revisions[step], revision)
        return Horizon.of(zip(self.keys, revisions, strict=True))

    def capped(self, revision: int) -> "Horizon":
        """Return a horizon in which no key has a later revision than `revision`."""
        return Horizon.of((key, min(ours, revision)) for key, ours in zip(self.keys, self.revisions, strict=True))
