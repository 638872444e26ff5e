"""Follow streams the changes of a range from a given point, then a caught-up marker, then each new change.

The watch hub only signals new revisions. The changes and their authors are read from the store, like all history.
"""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Final

from kvstore.common.key_ranges import range_bounds
from kvstore.pb.history_pb2 import FollowRequest, FollowResponse, ReadHistoryRequest
from kvstore.store.services.history.spans import Span, new_spans
from kvstore.store.state.mvcc.history.changes import Bounds, read_history
from kvstore.store.state.mvcc.history.records import pruned_warning
from kvstore.store.state.mvcc.history.start import start_warning
from kvstore.store.state.mvcc.watch import WatchHub

# In etcd's ranges, a zero byte is the lowest key. As a range's end, it means that there is no end.
_FIRST_KEY: Final = b"\0"
_OPEN_END: Final = b"\0"


async def follow(
    hub: WatchHub, request: FollowRequest, parts: Sequence[Bounds] | None = None
) -> AsyncGenerator[FollowResponse]:
    """Stream changes until cancelled. The request's time is ignored. Raises KvError for an empty range.

    parts: the sub-ranges of the request's range that the user may read, or None for the whole range.
    """
    key, range_end = _range_to_watch(request, parts)
    async with aclosing(new_spans(hub, key, range_end, request.from_revision)) as spans:
        existing = await anext(spans)
        async with aclosing(_catch_up(hub, request, parts, existing)) as responses:
            # The check follows the first read, since pruning may move the beginning until then.
            first = await anext(responses)
            key_ranges = [range_bounds(request.key, request.range_end)] if parts is None else parts
            first.warning = await start_warning(hub.store, request.from_revision, key_ranges)
            yield first
            async for response in responses:
                yield response

        async for span in spans:
            if span.is_empty:
                yield FollowResponse(revision=span.last)  # only reports progress
            else:
                async for response in _read_span(hub, request, parts, span):
                    yield response


async def _catch_up(
    hub: WatchHub, request: FollowRequest, parts: Sequence[Bounds] | None, existing: Span
) -> AsyncGenerator[FollowResponse]:
    if not existing.is_empty:
        async for response in _read_span(hub, request, parts, existing):
            yield response
    yield FollowResponse(revision=existing.last, caught_up=True)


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


async def _read_span(
    hub: WatchHub, request: FollowRequest, parts: Sequence[Bounds] | None, span: Span
) -> AsyncGenerator[FollowResponse]:
    """Yield the changes of these revisions. There is always at least one response, which reports the progress."""
    history_request = ReadHistoryRequest(
        key=request.key,
        range_end=request.range_end,
        from_revision=span.first,
        to_revision=span.last,
        user=request.user,
        kind=request.kind,
    )
    # Each response is held back until the next batch arrives, so that the last one can report the full progress.
    pending = FollowResponse()
    warning = pruned_warning(hub.store, span.first, parts or [range_bounds(request.key, request.range_end)])
    async with aclosing(read_history(hub.store, history_request, parts)) as batches:
        async for changes in batches:
            if pending.changes:
                yield pending
            # More changes of the last revision may follow, so report progress only up to the revision before it.
            last_revision = changes[-1].event.kv.mod_revision
            pending = FollowResponse(changes=changes, revision=last_revision - 1, warning=warning)
    pending.revision = span.last
    pending.warning = warning
    yield pending
