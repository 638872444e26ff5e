"""Reads the retained events of a range of keys between two revisions, in either direction.

A long read is throttled to half a core, like compaction, because it can last for minutes while other clients read and
write. No view or iterator stays open between two yielded pages, since it would keep old files in use.

History may be pruned during a read. Two boundaries matter, each of which has a revision for every key:

    reader.horizon   where the history begins; a read that needs earlier events fails
    reader.pruned    the same, but later for topics with limits; earlier events are skipped silently

For example, with a horizon of 40 and a topic that has dropped its messages before 70, a read from revision 30 fails,
and a read of all keys from 50 returns the messages from 70 on. A read of that topic alone from 50 fails.

An event's *row* is its key in the database. Rows sort by revision, and `event_from(revision)` is a revision's first.
"""

from collections.abc import AsyncGenerator
from typing import Final, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.history.records import pruned_error
from kvstore.store.state.mvcc.reads.search import EventSearch, StoredEvent
from kvstore.store.state.mvcc.store import EngineReader

# The size at which a page, which is one yielded list of events, is full.
LIST_EVENTS: Final = 1024
LIST_BYTES: Final = 512 << 10
_UNTHROTTLED_SLICES: Final = 4  # a read is throttled after this many time slices
_OLDEST_RETAINED: Final = schema.event_from(0)


async def events_of(
    reader: EngineReader,
    low: bytes,
    high: bytes | None,
    first_row: bytes,
    end_row: bytes,
    *,
    backwards: bool = False,
    list_events: int = 0,
) -> AsyncGenerator[list[StoredEvent]]:
    """Yield the events on the keys [low, high) whose rows are in [first_row, end_row), in non-empty pages.

    Raises KvError if some of them are pruned. But if `first_row` is `event_from(0)`, whatever is retained is read.

    list_events: if not 0, a page is yielded as soon as it has this many events, for a caller that may need no more.
    """
    events_max = list_events if 0 < list_events < LIST_EVENTS else LIST_EVENTS
    # A read of whatever is retained begins at the horizon, even if that moves meanwhile.
    follows_horizon = first_row == _OLDEST_RETAINED
    if follows_horizon:
        first_row = schema.event_from(reader.horizon.highest(low, high))
    search = EventSearch(low, high, first_row, end_row, backwards)
    pages = _PageReader(reader, low, high, search, events_max)
    pages.raise_if_behind_horizon()

    while not search.done:
        events = await pages.read(follows_horizon=follows_horizon)
        if not events:
            continue
        yield events
        # From now on, skipping old events would leave a gap in a forward read. A backward read would just end earlier.
        if not backwards:
            follows_horizon = False


@final
class _PageReader:
    """Collects the results of a search in pages of limited size."""

    def __init__(
        self, reader: EngineReader, low: bytes, high: bytes | None, search: EventSearch, events_max: int
    ) -> None:
        self._reader = reader
        self._low = low
        self._high = high
        self._search = search
        self._events_max = events_max
        self._budget = reader.budget()  # the time slice
        self._slices_used = 0

    async def read(self, *, follows_horizon: bool) -> list[StoredEvent]:
        """Return the next page. If the horizon passes the read meanwhile, either drop those events or raise KvError."""
        events: list[StoredEvent] = []
        size = 0
        while not self._search.done and size < LIST_BYTES and len(events) < self._events_max:
            if self._budget.spent():
                await self._pause()
            if not follows_horizon:
                self.raise_if_behind_horizon()
            step_events = _without_pruned(self._reader, self._search.step(self._reader))
            events += step_events
            size += sum([len(event) for _, event in step_events])
        return self._from_horizon_on(events) if follows_horizon else events

    def raise_if_behind_horizon(self) -> None:
        revision = self._search.first_revision
        oldest = self._reader.horizon.highest(self._low, self._high)
        if revision < oldest:
            raise pruned_error(self._reader, f"revision {revision}", oldest)

    def _from_horizon_on(self, events: list[StoredEvent]) -> list[StoredEvent]:
        oldest_row = schema.event_from(self._reader.horizon.highest(self._low, self._high))
        return [(row, event) for row, event in events if row >= oldest_row]

    async def _pause(self) -> None:
        self._slices_used += 1
        if self._slices_used == _UNTHROTTLED_SLICES:
            self._budget = self._reader.background_budget()
        await self._budget.pause()


def _without_pruned(reader: EngineReader, events: list[StoredEvent]) -> list[StoredEvent]:
    """Drop pruned events, so that the response is the same whether or not this member has deleted them yet."""
    if not events:
        return events
    pruned = reader.pruned
    oldest_row, _ = min(events[0], events[-1])  # the events may be in either order
    retained_for_all_keys = schema.event_from(max(pruned.revisions))
    if oldest_row >= retained_for_all_keys:
        return events

    retained = []
    for row, event in events:
        first_revision = pruned.at(event_key(event))
        if row >= schema.event_from(first_revision):
            retained.append((row, event))
    return retained
