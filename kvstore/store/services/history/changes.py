"""The streams of changes: Read ends at a revision, and Follow goes on with each new change.

`readable_ranges` are the keys that the user may read. In a request, 0 stands for a revision or time that is not given.
A response has a warning if pruning or a restore from a backup has removed changes that the client asks for.
"""

import math
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import Final

from kvstore.pb import history_pb2 as pb
from kvstore.store.replica import Replica
from kvstore.store.services.history.follow import follow
from kvstore.store.services.history.heartbeats import with_heartbeats
from kvstore.store.services.history.requests import invalid_argument, is_empty_range
from kvstore.store.state.mvcc.history.changes import Bounds, read_history
from kvstore.store.state.mvcc.history.records import (
    pruned_error,
    pruned_warning,
    revision_at,
    revision_since,
    skipped_warning,
    snapshot_warning,
)
from kvstore.store.state.mvcc.history.start import future_warning, pruned_beginning, start_warning
from kvstore.store.state.mvcc.meta_rows import REVISION_EMPTY
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.watch import EMPTY_RANGE

CHECKED_CHANGES_MAX: Final = 10_000  # bounds the check of the beginning, so that a read with a limit stays short


async def read_changes(
    replica: Replica, request: pb.ReadHistoryRequest, readable_ranges: list[Bounds]
) -> AsyncGenerator[pb.ReadHistoryResponse]:
    """Stream the changes between two revisions or times. If a bound is given in both forms, the tighter counts."""
    store = replica.store
    header = replica.header_message(store.current_revision)
    _resolve_end(store, request)
    _check_end_is_retained(store, request, readable_ranges)
    # `after` is the last change that the client received before it had to reconnect. In a backward read, it limits the
    # newest changes, so it has no bearing on the warnings, which are about the oldest.
    resumed_after = 0 if request.backwards else request.after.revision
    restore_warning = _restore_warning(store, request, resumed_after)
    _resolve_start(store, request)

    make_response = partial(pb.ReadHistoryResponse, header=header, last_revision=request.to_revision)
    if restore_warning:
        yield make_response(warning=restore_warning)

    first_revision = max(request.from_revision, resumed_after)
    # Pruning goes on during the read, so each response gets a fresh warning.
    current_warning = partial(pruned_warning, store, first_revision, readable_ranges)
    last_batch_had_changes = False
    has_found_changes = False
    has_warned = bool(restore_warning)
    is_from_beginning = first_revision <= REVISION_EMPTY < request.to_revision
    async with aclosing(with_heartbeats(_read(store, request, readable_ranges, is_from_beginning))) as batches:
        async for batch in batches:
            changes, warning = batch or ([], "")  # None is a heartbeat
            last_batch_had_changes = bool(changes)
            has_found_changes |= last_batch_had_changes
            has_warned |= bool(warning)
            yield make_response(changes=changes, warning=warning or current_warning())

    # Pruning may be the reason why nothing more was found, and the client must then be told.
    if not has_found_changes:
        _check_end_is_retained(store, request, readable_ranges)
        is_whole_result = is_from_beginning and not request.HasField("after")
        # This is no `warning`, which fails an export: the keys may just as well never have existed.
        if is_whole_result and not has_warned and (begins_at := pruned_beginning(store, readable_ranges)):
            yield make_response(begins_at=begins_at)
    if not last_batch_had_changes:
        warning = current_warning()
        if warning:
            yield make_response(warning=warning)


async def _read(
    store: MvccStore, request: pb.ReadHistoryRequest, key_ranges: list[Bounds], is_from_beginning: bool
) -> AsyncGenerator[tuple[list[pb.Change], str]]:
    """Yield each list of changes with a warning, which is "" except where the oldest changes are missing."""
    must_check = is_from_beginning
    changes_max = CHECKED_CHANGES_MAX if request.limit else math.inf
    count = 0
    async with aclosing(read_history(store, request, key_ranges)) as batches:
        async for changes in batches:
            warning = ""
            if must_check and not request.backwards:  # after the first read, since pruning may go on until then
                must_check = False
                warning = await start_warning(store, 0, key_ranges, changes_max=changes_max)
            count += len(changes)
            yield changes, warning

    stops_at_limit = 0 < request.limit <= count
    if must_check and not stops_at_limit:
        if not count:
            _check_end_is_retained(store, request, key_ranges)  # an error says more than the warning
        if warning := await start_warning(store, 0, key_ranges, changes_max=changes_max):
            yield [], warning


async def follow_changes(
    replica: Replica, request: pb.FollowRequest, readable_ranges: list[Bounds]
) -> AsyncGenerator[pb.FollowResponse]:
    """Stream the changes from a revision or a time on, until cancelled."""
    store = replica.store
    restore_warning = snapshot_warning(store, request.from_revision, request.from_time, request.user)
    _resolve_start(store, request)
    if is_empty_range(request.key, request.range_end):
        raise invalid_argument(EMPTY_RANGE)

    if restore_warning:
        yield pb.FollowResponse(header=replica.header_message(store.current_revision), warning=restore_warning)
    async with aclosing(with_heartbeats(follow(replica.hub, request, readable_ranges))) as responses:
        async for update in responses:
            response = update or pb.FollowResponse()  # a heartbeat is an empty response
            response.header.CopyFrom(replica.header_message(store.current_revision))
            yield response


def _restore_warning(store: MvccStore, request: pb.ReadHistoryRequest, resumed_after: int) -> str:
    """Return a warning if a restore affects the request, or "". Call this before `_resolve_start` changes the start."""
    # The client may have seen changes that were lost, because they came after the backup.
    last_seen = max(request.from_revision - 1, resumed_after)
    warning = skipped_warning(store, last_seen)
    if not warning and not request.serializable:  # without a read barrier, this member may merely lag
        warning = future_warning(store, last_seen + 1)
    if warning:
        return warning

    # Changes that were restored from a snapshot file have no times or users, so a filter by either misses them.
    requested_start = max(request.from_revision, resumed_after)  # a client may resume in the middle of a revision
    return snapshot_warning(store, requested_start, request.from_time, request.user)


def _resolve_start(store: MvccStore, request: pb.ReadHistoryRequest | pb.FollowRequest) -> None:
    """Move the request's `from_revision` past the revisions that are older than its `from_time`."""
    if request.from_time:
        request.from_revision = max(request.from_revision, revision_since(store, request.from_time))


def _resolve_end(store: MvccStore, request: pb.ReadHistoryRequest) -> None:
    """Set the request's `to_revision` to the last revision to read."""
    last_revision = store.current_revision
    if request.to_revision > 0:
        last_revision = min(last_revision, request.to_revision)
    if request.to_time:
        last_revision = min(last_revision, revision_at(store, request.to_time))
    request.to_revision = last_revision


def _check_end_is_retained(store: MvccStore, request: pb.ReadHistoryRequest, key_ranges: list[Bounds]) -> None:
    """Raise KvError if the read ends before the history of its keys begins. No changes would be a wrong result."""
    end = request.to_revision
    if request.backwards and request.HasField("after"):
        end = min(end, request.after.revision)
    if end <= REVISION_EMPTY:
        return
    # A topic whose messages were all dropped may begin after the current revision.
    start = max([store.horizon.highest(low, high) for low, high in key_ranges], default=0)
    if end < min(start, store.current_revision):
        raise pruned_error(store, f"revision {end}", start)
