"""History: every change of a range of keys, with who made it and when, including those before the compact revision."""

from bisect import bisect_right
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AsyncExitStack, aclosing
from functools import partial
from typing import Final

from kvstore.common.key_ranges import range_bounds
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, is_delete
from kvstore.mvcc.history.log import events_of
from kvstore.mvcc.history.records import Records
from kvstore.mvcc.history.ttl_records import dated_changes, event_fields, record_of
from kvstore.mvcc.reads.meter import metered
from kvstore.mvcc.reads.search import StoredEvent
from kvstore.mvcc.store import EngineReader
from kvstore.pb.history_pb2 import Change, Place, ReadHistoryRequest

_FEW: Final = 5_000  # reads that span fewer revisions than this are not throttled
_STEP: Final = 64  # number of changes built between checks of the time slice
_MERGED_MAX: Final = 16
_LIST_BYTES: Final = 1 << 20

Bounds = tuple[bytes, bytes | None]
Events = AsyncGenerator[list[StoredEvent], None]


async def read_history(
    reader: EngineReader, request: ReadHistoryRequest, parts: Sequence[Bounds] | None = None
) -> AsyncGenerator[list[Change], None]:
    """Yield changes in order, in non-empty lists that each fit into a message. The request's times are ignored.

    Reading ends at the reader's current revision, even if the request names a later one.

    parts: read only these parts of the request's range, which are in order and do not overlap.
    """
    last = min(request.to_revision if request.to_revision > 0 else reader.current_revision, reader.current_revision)
    # Revision 1 is the empty store, so starting there means the same as starting at 0: all retained history.
    first = schema.event_from(request.from_revision if request.from_revision > 1 else 0)
    end = schema.event_from(last + 1)
    if request.HasField("after"):
        first, end = _behind(request.after, first, end, backwards=request.backwards)
    records = Records(reader)
    left = request.limit
    # A client that tails the history reads a few revisions at a time, and must not be throttled like a long search.
    budget = reader.budget() if last - request.from_revision < _FEW else reader.background_budget()
    parts = [range_bounds(request.key, request.range_end)] if parts is None else parts
    read = partial(events_of, reader, first=first, end=end, backwards=request.backwards, enough=request.limit)
    found = read(*parts[0]) if len(parts) == 1 else _merged(read, parts, request.backwards)
    async with aclosing(metered(found, reader.responses, lambda event: len(event[1]))) as lists:
        async for events in lists:
            changes: list[Change] = []
            for at in range(0, len(events), _STEP):
                changes += _chosen(records, request, events[at : at + _STEP])
                if 0 < left <= len(changes):
                    break
                await budget.pause_if_spent()
            if 0 < left <= len(changes):
                yield changes[:left]
                return
            if changes:
                yield changes
            left -= len(changes) if left else 0


async def _merged(read: Callable[..., Events], parts: Sequence[Bounds], backwards: bool) -> Events:
    """Merge the events of several ranges. Beyond _MERGED_MAX, neighbours share a reader, which bounds the memory."""
    step, lows = len(parts) // _MERGED_MAX + 1, [low for low, _ in parts]

    def is_wanted(event: StoredEvent) -> bool:
        high = parts[bisect_right(lows, key := event_key(event[1])) - 1][1]
        return high is None or key < high

    async with AsyncExitStack() as stack:
        waiting: dict[Events, list[StoredEvent]] = {}
        for at in range(0, len(parts), step):
            waiting[await stack.enter_async_context(aclosing(read(lows[at], parts[at : at + step][-1][1])))] = []
        while waiting := {one: left for one, old in waiting.items() if (left := old or await anext(one, []))}:
            # A reader's next events follow its last one, so the order is known up to the earliest of these.
            bound = (max if backwards else min)([events[-1][0] for events in waiting.values()])
            ready: list[StoredEvent] = []
            for events in waiting.values():
                count = sum([row >= bound if backwards else row <= bound for row, _ in events])
                ready += filter(is_wanted, events[:count])
                del events[:count]
            ready.sort(reverse=backwards)
            size = start = 0
            for at, (_, event) in enumerate(ready, 1):
                if (size := size + len(event)) >= _LIST_BYTES or at == len(ready):
                    yield ready[start:at]
                    size, start = 0, at


def _chosen(records: Records, request: ReadHistoryRequest, events: list[StoredEvent]) -> list[Change]:
    if request.kind != Change.ANY:
        events = [event for event in events if is_delete(event[1]) == (request.kind == Change.DELETE)]
    changes = [change_of(records, event) for event in events]
    return [change for change in changes if change.user == request.user] if request.user else changes


def _behind(place: Place, first: bytes, end: bytes, *, backwards: bool) -> tuple[bytes, bytes]:
    row = schema.event_row(max(place.revision, 0), place.sub)
    return (first, min(end, row)) if backwards else (max(first, row + b"\0"), end)


def change_of(records: Records, stored: StoredEvent) -> Change:
    revision, sub = schema.split_event(stored[0])
    record, origin = records.of(revision)
    change = Change(
        time=record.time,
        index=record.index,
        term=record.term,
        member=origin.member,
        user=origin.user,
        request_id=origin.request_id,
        sub=sub,
    )
    ttl = record_of(records.reader, revision, stored[1])
    change.event.ParseFromString(stored[1] + event_fields(ttl))
    if ttl is not None:
        change.ttl_changes.extend(dated_changes(records.reader, ttl))
        if ttl.expired:  # attribute an expiry to the user who set the TTL, not to the request that removed the key
            change.user, change.request_id = ttl.user, ""
    return change
