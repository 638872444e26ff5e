"""Reports gaps (unread messages that were pruned) to consumer groups and to ordered subscribers.

A subscription reads ahead of its consumer, so it buffers a gap among its messages, as a `PendingGap`. The gap is
reported and marked as seen only when the consumer reaches it. If the consumer stops earlier, the next consumer gets it.
"""

import asyncio
import inspect
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, Final, final

from kvstore.client.calls import Calls
from kvstore.client.calls.endpoints import wait_for_quota
from kvstore.client.errors import (
    MessagesPruned,
    NotFound,
    QuotaExceeded,
    RateLimited,
    RevisionError,
    Unavailable,
    Unimplemented,
)
from kvstore.client.history import CaughtUp, follow_lists
from kvstore.client.topics.options import OnGap
from kvstore.client.types import Change
from kvstore.common.queues.offsets import END_OF_REVISION, Offset, next_revision
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.history_pb2 import FollowRequest, Place
from kvstore.pb.tasks_pb2 import TaskAttempt, TaskSkipPrunedRequest, TaskSkipPrunedResponse

RETRY_SECONDS: Final = 0.2
_FIRST_CHANGE: Final = 2  # revision 1 is the empty store


@final
@dataclass(frozen=True, slots=True)
class PendingGap:
    """A gap that the consumer has not been told of yet."""

    error: MessagesPruned
    on_gap: OnGap | None
    mark_seen: Callable[[], Coroutine[Any, Any, object]]

    async def report(self) -> None:
        """Call `on_gap`, or raise `self.error` if `on_gap` is None. If `on_gap` raises, the gap is reported again."""
        if self.on_gap is None:
            await self.mark_seen()
            raise self.error

        result = self.on_gap(self.error)
        if inspect.isawaitable(result):
            await result
        await self.mark_seen()

    def report_blocking(self, run: Callable[[Coroutine[Any, Any, object]], object]) -> None:
        """Like `report`, but `on_gap` runs in the calling thread, so that it can use a blocking client."""
        if self.on_gap is None:
            run(self.mark_seen())
            raise self.error

        result = self.on_gap(self.error)
        if inspect.iscoroutine(result):
            run(result)
        run(self.mark_seen())


def gap_error_of(attempt: TaskAttempt) -> MessagesPruned | None:
    """Return a `MessagesPruned` error if the attempt represents a gap, or None if it is an ordinary message."""
    # The cluster names such a task after the pruned revisions, as in "gap 120 180".
    match attempt.task.name.split():
        case ["gap", first, last]:
            return MessagesPruned(attempt.task.queue.removeprefix(SUBSCRIPTION_QUEUE), int(first), int(last))
    return None


@final
class _Cursor:
    """How far a subscription has read (`offset`), and where its next stream starts (`request`)."""

    def __init__(self, request: FollowRequest, offset: Offset) -> None:
        self.request = request
        self.offset = offset

    def note_read(self, item: Change | CaughtUp) -> None:
        if isinstance(item, Change):
            self.offset = max(self.offset, (item.revision, item.sub))

    def starts_before(self, revision: int) -> bool:
        return self.request.from_revision < revision

    def skip_pruned(self, pruning: TaskSkipPrunedResponse) -> None:
        """Count a gap as read. Even without a gap, start no earlier than the history that is left."""
        if pruning.HasField("gap"):
            self.offset = pruning.gap.last_revision, END_OF_REVISION
        if self.starts_before(pruning.from_revision):
            self._start_at(pruning.from_revision)

    def resume_after_offset(self) -> None:
        """Let the next stream start after the changes that the last one has delivered."""
        revision, _ = self.offset
        has_read_changes = revision > 0 and revision >= self.request.from_revision
        if has_read_changes:
            self._start_at(next_revision(self.offset))

    def _start_at(self, revision: int) -> None:
        self.request.from_revision = revision
        self.request.from_time = 0  # the revision replaces any start time


async def follow_past_gaps(
    calls: Calls, name: str, request: FollowRequest, after: Offset
) -> AsyncGenerator[list[Change | CaughtUp] | MessagesPruned]:
    """Yield an ordered subscription's changes after the offset `after`, and a `MessagesPruned` for each gap.

    This waits while the cluster is unreachable or the user's quota has no room for the stream. After such a wait,
    changes of the last revision may be yielded again.
    """
    cursor = _Cursor(request, after)
    pruning = await _query_pruning(calls, name, cursor.offset)
    while True:
        if pruning.HasField("gap"):
            yield MessagesPruned(name, pruning.gap.first_revision, pruning.gap.last_revision)
        cursor.skip_pruned(pruning)

        try:
            known_revision = cursor.request.from_revision - 1  # the cluster has reached at least this revision
            # A stream from the beginning starts wherever pruning has got to, even if that is since the last query.
            may_have_skipped = cursor.starts_before(_FIRST_CHANGE)
            stream = follow_lists(calls, cursor.request, calls.timeout, _ignore_warning, known_revision)
            async with aclosing(stream) as batches:
                async for batch in batches:
                    if may_have_skipped and (await _query_pruning(calls, name, cursor.offset)).HasField("gap"):
                        break
                    may_have_skipped = False
                    cursor.note_read(batch[-1])
                    yield batch
        except RevisionError:  # pruning may have overtaken the stream
            pruning = await _query_pruning(calls, name, cursor.offset)
            if cursor.starts_before(pruning.from_revision):
                continue  # the next round skips what was pruned
            raise  # there is nothing to skip, so pruning was not the cause
        except (Unavailable, QuotaExceeded, RateLimited) as error:
            cursor.resume_after_offset()
            await _pause_after(error)

        # More may have been pruned while there was no stream.
        pruning = await _query_pruning(calls, name, cursor.offset)


def _ignore_warning(_text: str) -> None:
    """Ignore the general warning that history was pruned. What this subscription has lost is reported as a gap."""


async def _pause_after(error: Exception) -> None:
    if isinstance(error, QuotaExceeded):
        await wait_for_quota(error)
    else:
        await asyncio.sleep(RETRY_SECONDS)


async def _query_pruning(calls: Calls, name: str, after: Offset) -> TaskSkipPrunedResponse:
    """Query what was pruned after an offset: the `gap`, if any, and where the rest begins (`from_revision`)."""
    revision, sub = after
    request = TaskSkipPrunedRequest(name=name, after=Place(revision=revision, sub=sub))
    while True:
        try:
            return await calls.read(lambda e: e.tasks.SkipPruned, request, timeout=None)
        except Unimplemented, NotFound:  # the server is etcd, or the subscription is not registered
            return TaskSkipPrunedResponse()
        except Unavailable, RateLimited:
            await asyncio.sleep(RETRY_SECONDS)
