"""History: every change of a range of keys, with who made it and when, including those before the compact revision."""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final

from kvstore.common.key_ranges import range_bounds
from kvstore.pb.history_pb2 import Change, ReadHistoryRequest
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import is_delete
from kvstore.store.state.mvcc.history.log import events_of
from kvstore.store.state.mvcc.history.merging import Bounds, EventStream, merged_events
from kvstore.store.state.mvcc.history.records import Records
from kvstore.store.state.mvcc.history.ttl_records import dated_changes, event_fields, record_of
from kvstore.store.state.mvcc.reads.meter import metered
from kvstore.store.state.mvcc.reads.search import StoredEvent
from kvstore.store.state.mvcc.store import EngineReader

__all__ = ["Bounds", "change_of", "read_history"]

_FEW_REVISIONS: Final = 5_000  # reads that span fewer revisions than this are not throttled
_CHANGES_PER_STEP: Final = 64  # number of changes built between checks of the time slice


async def read_history(
    reader: EngineReader, request: ReadHistoryRequest, parts: Sequence[Bounds] | None = None
) -> AsyncGenerator[list[Change]]:
    """Yield changes in order, in non-empty lists that each fit into a message. The request's times are ignored.

    Reading ends at the reader's current revision, even if the request names a later one.

    parts: read only these parts of the request's range, which are in order and do not overlap.
    """
    last_revision = reader.current_revision
    if request.to_revision > 0:  # 0 means up to the newest revision
        last_revision = min(request.to_revision, last_revision)
    if parts is None:
        parts = [range_bounds(request.key, request.range_end)]

    # A client that tails the history reads a few revisions at a time, and must not be throttled like a long search.
    is_short = last_revision - request.from_revision < _FEW_REVISIONS
    budget = reader.budget() if is_short else reader.background_budget()

    records = Records(reader)
    stream = _open_events(reader, request, parts, last_revision)
    has_limit = request.limit > 0
    remaining = request.limit
    # `metered` counts each list of events towards the member's memory limit for responses.
    async with aclosing(metered(stream, reader.responses, _event_bytes)) as chunks:
        async for events in chunks:
            changes: list[Change] = []
            for start in range(0, len(events), _CHANGES_PER_STEP):
                changes += _matching_changes(records, request, events[start : start + _CHANGES_PER_STEP])
                if has_limit and len(changes) >= remaining:
                    yield changes[:remaining]
                    return
                await budget.pause_if_spent()

            if changes:
                yield changes
            remaining -= len(changes)


def _open_events(
    reader: EngineReader, request: ReadHistoryRequest, parts: Sequence[Bounds], last_revision: int
) -> EventStream:
    first_row, end_row = _event_rows(request, last_revision)
    open_stream = partial(
        events_of, reader, first_row=first_row, end_row=end_row, backwards=request.backwards, list_events=request.limit
    )
    if len(parts) == 1:
        return open_stream(*parts[0])
    return merged_events(open_stream, parts, request.backwards)


def _event_rows(request: ReadHistoryRequest, last_revision: int) -> tuple[bytes, bytes]:
    """Return the rows [first, end) of the events that the request covers."""
    # Revision 1 is the empty store, so starting there means the same as starting at 0: all retained history.
    first_revision = request.from_revision if request.from_revision > 1 else 0
    first_row = schema.event_from(first_revision)
    end_row = schema.event_from(last_revision + 1)
    if not request.HasField("after"):
        return first_row, end_row

    # The client resumes after a change that it has received. Appending 00 to a row gives the next possible row.
    last_seen_row = schema.event_row(max(request.after.revision, 0), request.after.sub)
    if request.backwards:
        return first_row, min(end_row, last_seen_row)
    return max(first_row, last_seen_row + b"\0"), end_row


def _event_bytes(stored: StoredEvent) -> int:
    _, event = stored
    return len(event)


def _matching_changes(records: Records, request: ReadHistoryRequest, events: list[StoredEvent]) -> list[Change]:
    """Return the changes that pass the request's filters by kind and by user."""
    if request.kind != Change.ANY:
        selects_deletes = request.kind == Change.DELETE
        events = [(row, event) for row, event in events if is_delete(event) == selects_deletes]

    changes = [change_of(records, event) for event in events]
    if request.user:
        return [change for change in changes if change.user == request.user]
    return changes


def change_of(records: Records, stored: StoredEvent) -> Change:
    """Return an event together with its author, its time and its TTL."""
    row, event = stored
    revision, sub = schema.split_event(row)
    record, origin = records.of(revision)  # the log entry that made the revision, and the request within that entry
    change = Change(
        time=record.time,
        index=record.index,
        term=record.term,
        member=origin.member,
        user=origin.user,
        request_id=origin.request_id,
        sub=sub,
    )

    ttl_record = record_of(records.reader, revision, event)
    # Concatenating protobuf messages merges their fields.
    change.event.ParseFromString(event + event_fields(ttl_record))
    if ttl_record is not None:
        change.ttl_changes.extend(dated_changes(records.reader, ttl_record))
        # Attribute an expiry to the user who set the TTL, not to the request that removed the key.
        if ttl_record.expired:
            change.user = ttl_record.user
            change.request_id = ""
    return change
