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
    revisions: tuple[int, ...] = (0,)
    # A topic's prefix -> its first retained revision
    topics: dict[bytes, int] = field(default_factory=dict, compare=False)

    @staticmethod
    def of(steps: Iterable[tuple[bytes, int]]) -> "Horizon":
        """Build a horizon from (key, revision) steps. Earlier keys get revision 0, and equal neighbours are merged."""
        keys: list[bytes] = []
        revisions: list[int] = []
        for key, revision in sorted(({b"": 0} | dict(steps)).items()):
            if not revisions or revision != revisions[-1]:
                keys.append(key)
                revisions.append(revision)
        return Horizon(tuple(keys), tuple(revisions))

    @staticmethod
    def of_prefixes(revisions: Mapping[bytes, int]) -> "Horizon":
        """Build a horizon in which each key has the revision of its longest prefix. The empty prefix is required."""
        edges = {*revisions, *(schema.after(prefix) for prefix in revisions if prefix.strip(b"\xff"))}
        return Horizon.of((edge, revisions[max(filter(edge.startswith, revisions), key=len)]) for edge in edges)

    @staticmethod
    def decode(message: HistoryHorizon, least: int = 0) -> "Horizon":
        rest = Horizon(revisions=(least,), topics={one.prefix: one.revision for one in message.topics})
        return Horizon.of(zip(message.keys, message.revisions, strict=True)).raised(rest)

    def encode(self) -> HistoryHorizon:
        topics = [TopicStart(prefix=prefix, revision=revision) for prefix, revision in sorted(self.topics.items())]
        return HistoryHorizon(keys=self.keys, revisions=self.revisions, topics=topics)

    def at(self, key: bytes) -> int:
        return self.revisions[bisect_right(self.keys, key) - 1]

    def highest(self, low: bytes = b"", high: bytes | None = None) -> int:
        """Return the highest revision among the keys of [low, high)."""
        highest = max([self.revisions[step] for step in self._steps(low, high)])
        topic = topic_prefix(low) if self.topics else b""
        if topic and high is not None and high <= schema.after(topic):
            return max(highest, self.topics.get(topic, 0))
        return highest

    def _steps(self, low: bytes, high: bytes | None) -> range:
        first = bisect_right(self.keys, low) - 1
        return range(first, len(self.keys) if high is None else max(bisect_left(self.keys, high), first + 1))

    def beside(self, other: "Horizon") -> list[tuple[bytes, int, int]]:
        """Return the steps of both horizons as (first key, this horizon's revision, the other's revision)."""
        return [(key, self.at(key), other.at(key)) for key in sorted({*self.keys, *other.keys})]

    def raised(self, other: "Horizon") -> "Horizon":
        steps = Horizon.of((key, max(ours, theirs)) for key, ours, theirs in self.beside(other))
        # Sort, so that the dict below keeps the later start of a topic that is in both horizons.
        starts = sorted([*self.topics.items(), *other.topics.items()])
        return Horizon(steps.keys, steps.revisions, {topic: at for topic, at in starts if at > steps.at(topic)})

    def held(self, holds: Sequence[tuple[int, bytes, bytes | None]]) -> "Horizon":
        """Return a horizon that is lowered so that it prunes none of the history in `holds`.

        Each hold is (oldest revision to retain, low key, high key or None).
        """
        revisions = list(self.revisions)
        for revision, low, high in holds:
            for step in self._steps(low, high):
                revisions[step] = min(revisions[step], revision)
        return Horizon.of(zip(self.keys, revisions, strict=True))

    def capped(self, revision: int) -> "Horizon":
        return Horizon.of((key, min(ours, revision)) for key, ours in zip(self.keys, self.revisions, strict=True))
