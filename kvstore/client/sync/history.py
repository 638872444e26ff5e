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

    @property
    def revision(self) -> int:
        return self._target.revision

    @property
    def time_ns(self) -> int:
        """Unix time of the revision, or 0 if it is unknown."""
        return self._target.time_ns

    @property
    def kvs(self) -> SyncPast[KeyValue]:
        return SyncPast(self._fork_safe_target.kvs)

    def __iter__(self) -> Iterator[KeyValue]:
        return iter(self.kvs)


class SyncDifferences(Blocking[Differences]):
    """The differences between two revisions."""

    @property
    def from_revision(self) -> int:
        return self._target.from_revision

    @property
    def to_revision(self) -> int:
        return self._target.to_revision

    @property
    def from_time_ns(self) -> int:
        return self._target.from_time_ns

    @property
    def to_time_ns(self) -> int:
        return self._target.to_time_ns

    @property
    def items(self) -> SyncPast[Difference]:
        return SyncPast(self._fork_safe_target.items)

    def __iter__(self) -> Iterator[Difference]:
        return iter(self.items)
