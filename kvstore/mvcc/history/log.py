"""Reads the retained events of a range of keys between two revisions, in either direction.

A long read is throttled to half a core, like compaction, because it can last for minutes while other clients read and
write. No view or iterator stays open between two yielded lists, since it would keep old files in use.

`reader.horizon` gives the revision at which each key's history begins. `reader.pruned` is the same, except that it is
later for topics whose own limits have removed messages.
"""

from collections.abc import AsyncGenerator
from typing import Final

from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.history.records import pruned_error
from kvstore.mvcc.reads.search import EventSearch, StoredEvent
from kvstore.mvcc.store import EngineReader

LIST_EVENTS: Final = 1024
LIST_BYTES: Final = 512 << 10
_UNTHROTTLED_SLICES: Final = 4  # a read is throttled after this many time slices


async def events_of(
    reader: EngineReader,
    low: bytes,
    high: bytes | None,
    first: bytes,
    end: bytes,
    *,
    backwards: bool = False,
    enough: int = 0,
) -> AsyncGenerator[list[StoredEvent], None]:
    """Yield the events on the keys [low, high) whose rows are in [first, end), in non-empty lists of limited size.

    If `first` is `event_from(0)`, reading starts at the oldest revision that is retained for all these keys. Raises
    KvError if some of the events are pruned, except that messages pruned by a topic's limits are skipped.

    enough: a list is yielded as soon as it has this many events, for a caller that may need no more. With 0, only
    LIST_EVENTS and LIST_BYTES limit a list.
    """
    # A read of all retained history does not fail if more history is pruned meanwhile. It skips the newly pruned events
    # instead.
    follows_pruning = first == schema.event_from(0)
    if follows_pruning:
        first = schema.event_from(reader.horizon.highest(low, high))
    search = EventSearch(low, high, first, end, backwards)
    _check_retained(reader, low, high, search.first_revision)

    events_max = enough if 0 < enough < LIST_EVENTS else LIST_EVENTS
    budget = reader.budget()
    slices_used = 0

    while not search.done:
        events: list[StoredEvent] = []
        size = 0
        while not search.done and size < LIST_BYTES and len(events) < events_max:
            if budget.spent():
                slices_used += 1
                if slices_used == _UNTHROTTLED_SLICES:
                    budget = reader.background_budget()
                await budget.pause()

            if not follows_pruning:
                _check_retained(reader, low, high, search.first_revision)
            step_events = _unpruned(reader, search.step(reader))
            events += step_events
            size += sum([len(event) for _, event in step_events])

        if follows_pruning:  # drop the events that were pruned during the pauses above
            first = schema.event_from(reader.horizon.highest(low, high))
            events = [(row, event) for row, event in events if row >= first]
        if events:
            if not backwards:
                # Skipping pruned events would now leave a gap in the caller's results, so from here on they cause an
                # error.
                follows_pruning = False
            yield events


def _unpruned(reader: EngineReader, events: list[StoredEvent]) -> list[StoredEvent]:
    """Drop pruned events, so that the response is the same whether or not this member has deleted them yet."""
    if not events:
        return events
    pruned = reader.pruned
    oldest_row, _ = min(events[0], events[-1])  # the events may be in either order
    if oldest_row >= schema.event_from(max(pruned.revisions)):
        return events
    return [(row, event) for row, event in events if row >= schema.event_from(pruned.at(event_key(event)))]


def _check_retained(reader: EngineReader, low: bytes, high: bytes | None, revision: int) -> None:
    """Raise KvError if events from this revision on are pruned."""
    oldest = reader.horizon.highest(low, high)
    if revision < oldest:
        raise pruned_error(reader, f"revision {revision}", oldest)
