"""Reads events by a plain scan of the log, as release 0.3 did. Tests use it to see what a store holds."""

from kvstore.common.key_ranges import contains, range_bounds
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key, is_delete
from kvstore.store.state.mvcc.events import AppliedEvent, RevisionEvents
from kvstore.store.state.mvcc.store import Reader


async def read_events(
    reader: Reader, low: int, high: int, *, key: bytes = b"\0", range_end: bytes = b"\0"
) -> list[RevisionEvents]:
    """Return the events of revisions [low, high] on the keys of [key, range_end), oldest first."""
    end = schema.event_from(min(high, reader.current_revision) + 1)
    revisions: list[RevisionEvents] = []
    for row, event in reader.scan(schema.event_from(low), end).rest():
        if contains(*range_bounds(key, range_end), event_key(event)):
            revision, _ = schema.split_event(row)
            if not revisions or revisions[-1].revision != revision:
                revisions.append(RevisionEvents(revision, []))
            revisions[-1].events.append(AppliedEvent(event_key(event), event, is_delete(event), None))
    return revisions
