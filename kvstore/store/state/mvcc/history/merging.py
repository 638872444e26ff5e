"""Merges the events of several key ranges into the order of the log.

An event is a pair of its row key and its encoded Event. Row keys sort in the order of the log, and so do the pairs.
"""

from bisect import bisect_right
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing
from operator import itemgetter
from typing import Final

from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.reads.search import StoredEvent

# The maximum number of open streams, which bounds the memory. With more ranges, neighbouring ranges share a stream.
_STREAMS_MAX: Final = 16
_LIST_BYTES: Final = 1 << 20

Bounds = tuple[bytes, bytes | None]  # the keys [low, high)
EventStream = AsyncGenerator[list[StoredEvent]]
_Buffers = dict[EventStream, list[StoredEvent]]  # each stream's events that are read but not yet merged


async def merged_events(
    open_stream: Callable[[bytes, bytes | None], EventStream], ranges: Sequence[Bounds], backwards: bool
) -> EventStream:
    """Yield the events of all ranges in lists of limited size. The ranges must be in order, and must not overlap."""
    async with AsyncExitStack() as stack:
        buffers: _Buffers = {}
        for low, high in _joined_neighbours(ranges):
            stream = await stack.enter_async_context(aclosing(open_stream(low, high)))
            buffers[stream] = []

        await _refill(buffers)
        while buffers:
            events = _take_ordered(buffers, backwards)
            # A shared stream also has the events of the keys between its ranges.
            events = [(row, event) for row, event in events if _is_in(ranges, event_key(event))]
            for chunk in _split_by_size(events):
                yield chunk
            await _refill(buffers)


def _joined_neighbours(ranges: Sequence[Bounds]) -> Iterator[Bounds]:
    """Yield at most _STREAMS_MAX ranges that cover all of `ranges`."""
    ranges_per_stream = len(ranges) // _STREAMS_MAX + 1
    for start in range(0, len(ranges), ranges_per_stream):
        neighbours = ranges[start : start + ranges_per_stream]
        low, _ = neighbours[0]
        _, high = neighbours[-1]
        yield low, high


async def _refill(buffers: _Buffers) -> None:
    """Read events into each empty buffer, and remove the streams that have no more."""
    for stream in list(buffers):
        if not buffers[stream]:
            buffers[stream] = await anext(stream, [])
        if not buffers[stream]:
            del buffers[stream]


def _take_ordered(buffers: _Buffers, backwards: bool) -> list[StoredEvent]:
    """Remove and return the buffered events that no unread event can precede.

    A stream's unread events all come after its last buffered one. So it is safe to go as far as the buffer that ends
    first.
    """
    last_events = [events[-1] for events in buffers.values()]
    last_safe_row, _ = max(last_events) if backwards else min(last_events)

    ordered: list[StoredEvent] = []
    for events in buffers.values():
        if backwards:
            ready = [(row, event) for row, event in events if row >= last_safe_row]
        else:
            ready = [(row, event) for row, event in events if row <= last_safe_row]
        del events[: len(ready)]
        ordered += ready
    return sorted(ordered, reverse=backwards)


def _is_in(ranges: Sequence[Bounds], key: bytes) -> bool:
    """Whether a range contains the key, which must not be before the first range."""
    position = bisect_right(ranges, key, key=itemgetter(0)) - 1  # the last range that begins at or before the key
    _, high = ranges[position]
    return high is None or key < high


def _split_by_size(events: list[StoredEvent]) -> Iterator[list[StoredEvent]]:
    chunk: list[StoredEvent] = []
    size = 0
    for row, event in events:
        chunk.append((row, event))
        size += len(event)
        if size >= _LIST_BYTES:
            yield chunk
            chunk = []
            size = 0
    if chunk:
        yield chunk
