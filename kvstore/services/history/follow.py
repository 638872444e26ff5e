"""Follow streams the changes of a range from a given point, then a caught-up marker, then each new change.

The watch hub only signals new revisions. The changes and their authors are read from the store, like all history.
"""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Final, final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.memory_budget import Backlog, ResponseBudget
from kvstore.errors import Code, KvError
from kvstore.mvcc.history.changes import Bounds, read_history
from kvstore.mvcc.history.records import pruned_warning
from kvstore.mvcc.watch import WatchHub
from kvstore.pb.history_pb2 import FollowRequest, FollowResponse, ReadHistoryRequest
from kvstore.pb.rpc_pb2 import WatchCreateRequest, WatchResponse

Span = tuple[int, int]  # the first and the last revision

# In etcd's ranges, a zero byte is the lowest key. As a range's end, it means that there is no end.
_FIRST_KEY: Final = b"\0"
_OPEN_END: Final = b"\0"


async def follow(
    hub: WatchHub, request: FollowRequest, parts: Sequence[Bounds] | None = None
) -> AsyncGenerator[FollowResponse, None]:
    """Stream changes until cancelled. The request's time is ignored. Raises KvError for an empty range.

    parts: the sub-ranges of the request's range that the user may read, or None for the whole range.
    """
    caught_up = False
    key, range_end = _range_to_watch(request, parts)
    async with aclosing(new_spans(hub, key, range_end, request.from_revision)) as spans:
        async for first, last in spans:
            if first <= last:
                async for response in _read_span(hub, request, parts, first, last):
                    yield response
            elif caught_up:
                yield FollowResponse(revision=last)  # an empty span only reports progress
            if not caught_up:
                yield FollowResponse(revision=last, caught_up=True)
                caught_up = True


def _range_to_watch(request: FollowRequest, parts: Sequence[Bounds] | None) -> tuple[bytes, bytes]:
    """Return the key and range end of a watch that covers the parts that the user may read."""
    if parts is None or parts == [range_bounds(request.key, request.range_end)]:
        return request.key, request.range_end
    if len(parts) == 1:
        low, high = parts[0]
        return low, high or _OPEN_END
    # A watch across several parts would reveal when the forbidden keys between them change. So watch all keys, which
    # reveals only the store's revision.
    return _FIRST_KEY, _OPEN_END


async def new_spans(hub: WatchHub, key: bytes, range_end: bytes, first: int) -> AsyncGenerator[Span, None]:
    """Yield the spans of revisions in which a range may have changed, from revision `first` on, until cancelled.

    The first span covers all existing revisions. An empty span (first > last) means that nothing has changed up to its
    last revision. Raises KvError if the key range is empty.

    For example, from revision 5 in a store at revision 9, the first span is (5, 9). A change in the range at revision
    12 then gives (12, 12). If only other keys change up to revision 20, a progress notification gives (21, 20).
    """
    covered = max(first - 1, 0)  # the last revision that a yielded span has covered
    while True:
        newest = max(covered, hub.store.current_revision)
        yield covered + 1, newest
        covered = newest
        async with aclosing(_watch_spans(hub, key, range_end, covered + 1)) as spans:
            async for span in spans:
                yield span
                _, covered = span


async def _read_span(
    hub: WatchHub, request: FollowRequest, parts: Sequence[Bounds] | None, first: int, last: int
) -> AsyncGenerator[FollowResponse, None]:
    """Yield the changes of these revisions. There is always at least one response, which reports the progress."""
    history_request = ReadHistoryRequest(
        key=request.key,
        range_end=request.range_end,
        from_revision=first,
        to_revision=last,
        user=request.user,
        kind=request.kind,
    )
    # Each response is held back until the next batch arrives, so that the last one can report the full progress.
    pending = FollowResponse()
    warning = pruned_warning(hub.store, first, parts or [range_bounds(request.key, request.range_end)])
    async with aclosing(read_history(hub.store, history_request, parts)) as batches:
        async for changes in batches:
            if pending.changes:
                yield pending
            # More changes of the last revision may follow, so report progress only up to the revision before it.
            last_revision = changes[-1].event.kv.mod_revision
            pending = FollowResponse(changes=changes, revision=last_revision - 1, warning=warning)
    pending.revision = last
    pending.warning = warning
    yield pending


async def _watch_spans(hub: WatchHub, key: bytes, range_end: bytes, first: int) -> AsyncGenerator[Span, None]:
    """Yield the spans that a watch reports, until the watch is cancelled by a compaction or for lack of memory.

    The caller then catches up from the history.
    """
    covered = first - 1
    mailbox = Mailbox(hub.store.responses)
    stream = hub.open_stream(mailbox)
    try:
        stream.create(
            WatchCreateRequest(
                key=key, range_end=range_end, start_revision=first, progress_notify=True, compaction_progress=True
            )
        )
        while True:
            message = WatchResponse.FromString(await mailbox.take())
            if not mailbox.queued_bytes:
                stream.drained()
            if message.canceled and message.created:  # the watch was refused
                raise KvError(Code.INVALID_ARGUMENT, message.cancel_reason)
            if message.canceled:
                return

            first_event_revision, last_event_revision = _span_of_events(message)
            is_progress = not message.events and not message.created
            progress_revision = message.header.revision if is_progress else 0
            del message  # free the values, since thousands of readers may be paused at the yields below

            if last_event_revision > covered:
                # Extend the span to the current revision. A reader that is slower than the writers would otherwise fall
                # ever further behind.
                begin = max(first_event_revision, covered + 1)
                covered = hub.store.current_revision
                yield begin, covered
            elif progress_revision:
                covered = max(progress_revision, covered)
                yield covered + 1, covered  # an empty span
    finally:
        stream.close()
        mailbox.close()


def _span_of_events(message: WatchResponse) -> Span:
    """Return the revisions of a response's first and last event, or zeros if it has none."""
    if not message.events:
        return 0, 0
    return message.events[0].kv.mod_revision, message.events[-1].kv.mod_revision


@final
class Mailbox:
    """A WatchSink that queues the messages of one reader.

    If the memory budget drops the queued messages, the reader is told that its watch is cancelled.
    """

    def __init__(self, budget: ResponseBudget) -> None:
        self._messages: asyncio.Queue[bytes] = asyncio.Queue()
        self._budget = budget
        self._backlog = Backlog(budget, self._drop)
        self._is_dropped = False

    @property
    def queued_bytes(self) -> int:
        return self._backlog.size

    def send(self, messages: list[bytes]) -> None:
        if self._is_dropped:
            return
        for message in messages:
            self._messages.put_nowait(message)
            self._backlog.add(len(message))
        self._budget.enforce_ceiling()

    async def take(self) -> bytes:
        message = await self._messages.get()
        self._backlog.add(-len(message))
        return message

    def close(self) -> None:
        self._backlog.close()

    def _drop(self) -> None:
        self._is_dropped = True
        while not self._messages.empty():
            self._messages.get_nowait()
        self._messages.put_nowait(WatchResponse(canceled=True).SerializeToString())
