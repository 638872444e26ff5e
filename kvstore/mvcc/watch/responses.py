"""Events on their way to a watcher. A `wire.Encoded` is a pair of a revision and its encoded events."""

from typing import NamedTuple, final

from kvstore.mvcc.watch import encoding as wire
from kvstore.mvcc.watch.limits import WatchLimits


class Slice(NamedTuple):
    """What a watcher that is behind gets in one round: its events of a run of whole revisions."""

    revisions: list[wire.Encoded]
    last_revision: int  # the last revision that was searched, which need not have an event for the watcher

    @property
    def size(self) -> int:
        size = 0
        for _, events in self.revisions:
            size += sum(map(len, events))
        return size

    def has_events_before(self, end_revision: int) -> bool:
        return any(events for revision, events in self.revisions if revision < end_revision)


@final
class EventResponses:
    """Encoded WatchResponses without a watch id. Watchers with the same options (`variant`) can share them."""

    __slots__ = ("event_count", "messages")

    def __init__(self, revisions: list[wire.Encoded], variant: int, limits: WatchLimits, header: wire.Header) -> None:
        self.messages = wire.event_responses(revisions, variant, limits.response_bytes_max, header)
        self.event_count = sum([len(events) for _, events in revisions])
