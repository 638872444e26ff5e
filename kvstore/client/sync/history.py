"""The results of `SyncClient.state_at` and `SyncClient.diff`.

    for kv in client.state_at("config/", prefix=True, revision=7): ...

Each class wraps an asyncio object, its `_target`, which lives on the event loop of a background thread.
"""

from collections.abc import Iterator

from kvstore.client.history import Difference, Differences, Past, PastKeys
from kvstore.client.sync.wrappers import Blocking, iterate
from kvstore.client.types import KeyValue


class SyncPast[T](Blocking[Past[T]]):
    """A stream of past keys or of differences, in key order. It can be iterated once."""

    @property
    def more(self) -> bool:
        """Whether the limit truncated the result. It is set after iteration."""
        return self._target.more

    def __iter__(self) -> Iterator[T]:
        return iterate(self._loop_thread, aiter(self._target))


class SyncPastKeys(Blocking[PastKeys]):
    """The keys of a range at a past revision."""

    def __init__(self, target: PastKeys) -> None:
        super().__init__(target)
        self.revision = target.revision
        self.time_ns = target.time_ns  # Unix time of the revision, or 0 if it is unknown
        self.kvs = SyncPast(target.kvs)

    def __iter__(self) -> Iterator[KeyValue]:
        return iter(self.kvs)


class SyncDifferences(Blocking[Differences]):
    """The differences between two revisions."""

    def __init__(self, target: Differences) -> None:
        super().__init__(target)
        self.from_revision = target.from_revision
        self.to_revision = target.to_revision
        self.from_time_ns = target.from_time_ns
        self.to_time_ns = target.to_time_ns
        self.items = SyncPast(target.items)

    def __iter__(self) -> Iterator[Difference]:
        return iter(self.items)
