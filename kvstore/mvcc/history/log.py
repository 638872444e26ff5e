"""Reads the events of a range of keys between two revisions, in either direction.

The event log (the rows of `events`) is ordered by revision, so finding the events of a few keys there means reading
those of all other keys too. The rows of `versions` are an index from a key to its events. That index is used if the
keys have few versions. The log is scanned if they have many, or where an earlier release has deleted the index rows.

A long scan of the log is throttled to half a core, like compaction, because it can last for minutes while other clients
read and write. No view or iterator stays open between two yielded lists, since it would keep old files in use.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from kvstore.common.key_ranges import contains
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.history.records import pruned_error
from kvstore.mvcc.store import EngineReader

StoredEvent = tuple[bytes, bytes]  # the event's row key (its revision and sub-revision), and the encoded event

INDEXED_MAX: Final = 10_000  # maximum number of `versions` rows per lookup; reading that many takes 5 ms
LIST_EVENTS: Final = 1024
LIST_BYTES: Final = 512 << 10
# Reads of up to this many revisions always scan the log, which is cheaper than a lookup in `versions`.
_FEW: Final = 100
_CHUNK: Final = 256
_SHORT: Final = 40  # a scan of the event log is throttled after this many chunks, which take 15 ms


async def events_of(
    reader: EngineReader,
    low: bytes,
    high: bytes | None,
    first: bytes,
    end: bytes,
    *,
    backwards: bool = False,
) -> AsyncGenerator[list[StoredEvent], None]:
    """Yield the events on the keys [low, high) whose rows are in [first, end), in non-empty lists of limited size.

    If `first` is `event_from(0)`, reading starts at the oldest revision that is retained for all these keys. Raises
    KvError if some of the events are pruned, except that messages pruned by a topic's limits are skipped.
    """
    first = _known(reader, low, high, first)
    middle = min(max(first, schema.event_from(reader.indexed_revision)), end)
    places = await indexed_rows(reader, low, high, middle, end)
    parts = [(first, middle, None), (middle, end, places)] if places is not None else [(first, end, None)]
    for part_first, part_end, rows in reversed(parts) if backwards else parts:
        found = (
            _logged(reader, low, high, part_first, part_end, backwards)
            if rows is None
            else _read(reader, low, high, rows[::-1] if backwards else rows)
        )
        async with aclosing(found) as lists:
            async for events in lists:
                if kept := _unpruned(reader, events):
                    yield kept


def _unpruned(reader: EngineReader, events: list[StoredEvent]) -> list[StoredEvent]:
    """Drop pruned events, so that the response is the same whether or not this member has deleted them yet."""
    pruned = reader.pruned
    if min(events[0][0], events[-1][0]) >= schema.event_from(max(pruned.revisions)):
        return events
    return [one for one in events if one[0] >= schema.event_from(pruned.at(event_key(one[1])))]


async def indexed_rows(
    reader: EngineReader, low: bytes, high: bytes | None, first: bytes, end: bytes
) -> list[bytes] | None:
    """Look up the event rows of these keys in `versions`, in order. Returns None if reading the log is cheaper."""
    if first >= end:
        return []
    if low <= b"\0" and high is None:
        return None
    revisions = _revisions(first, end)
    if revisions <= _FEW:
        return None
    rows_max = min(INDEXED_MAX, revisions)
    scan = reader.scan(*schema.version_rows(low, high))
    budget = reader.budget()
    chunks: list[list[bytes]] = []
    passed = 0
    while rows := scan.keys(min(_CHUNK, rows_max + 1 - passed)):
        passed += len(rows)
        if passed > rows_max:
            return None
        chunks.append(rows)
        await budget.pause_if_spent()
    found: list[bytes] = []
    for rows in chunks:  # decode rows last, because the loop above usually returns early for a busy range
        found += [schema.event_row(*schema.split_version(row)[1:]) for row in rows]
        await budget.pause_if_spent()
    return sorted(row for row in found if first <= row < end)


async def _read(
    reader: EngineReader, low: bytes, high: bytes | None, rows: list[bytes]
) -> AsyncGenerator[list[StoredEvent], None]:
    budget = reader.budget()
    found: list[StoredEvent] = []
    size = 0
    for row in rows:
        event = reader.get(row)
        if event is None:
            _known(reader, low, high, row)
            assert row < schema.event_from(reader.pruned.highest(low, high)), f"a version lacks its event: {row!r}"
            continue
        found.append((row, event))
        size += len(event)
        if size >= LIST_BYTES or len(found) >= LIST_EVENTS:
            yield found
            found, size = [], 0
        await budget.pause_if_spent()
    if found:
        yield found


async def _logged(
    reader: EngineReader, low: bytes, high: bytes | None, first: bytes, end: bytes, backwards: bool
) -> AsyncGenerator[list[StoredEvent], None]:
    everything, part = low <= b"\0" and high is None, _part(low, high)
    budget, chunks = reader.budget(), 0
    more = first < end
    while more:
        found: list[StoredEvent] = []
        size = 0
        first = _known(reader, low, high, first)
        scan = reader.scan_back(first, end) if backwards else reader.scan(first, end)
        while size < LIST_BYTES and len(found) < LIST_EVENTS:
            rows = scan.rows(_CHUNK)
            if not rows:
                more = False
                break
            chunks += 1
            if chunks == _SHORT:
                budget = reader.background_budget()
            chosen = rows
            if not everything:
                chosen = [row for row in rows if part in row[1] and contains(low, high, event_key(row[1]))]
            found += chosen
            size += sum([len(event) for _, event in chosen])
            if backwards:
                end = rows[-1][0]
            else:
                first = rows[-1][0] + b"\0"
            await budget.pause_if_spent()
        del scan
        if found:
            yield found


def _known(reader: EngineReader, low: bytes, high: bytes | None, first: bytes) -> bytes:
    """Return the row at which to start reading. Raises KvError if events from there on are pruned."""
    revision = reader.horizon.highest(low, high)
    begin = schema.event_from(revision)
    if first in (begin, schema.event_from(0)):
        return begin
    if first < begin:
        raise pruned_error(reader, f"revision {schema.split_event(first + bytes(4))[0]}", revision)
    return first


def _revisions(first: bytes, end: bytes) -> int:
    """Return the number of revisions between two event rows."""
    return schema.split_event(end + bytes(4))[0] - schema.split_event(first + bytes(4))[0]


def _part(low: bytes, high: bytes | None) -> bytes:
    """Return a substring common to all keys of [low, high). Events without it can be skipped without parsing."""
    is_prefix = low.strip(b"\xff") and high == schema.after(low)
    return low if is_prefix or high == low + b"\0" else b""
