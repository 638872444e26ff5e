"""Reports gaps (unread messages that were pruned) to the consumers of both kinds of subscription.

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
from kvstore.common.offsets import END_OF_REVISION, Offset
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.history_pb2 import FollowRequest, Place
from kvstore.pb.tasks_pb2 import TaskAttempt, TaskSkipPrunedRequest, TaskSkipPrunedResponse

RETRY_SECONDS: Final = 0.2


@final
@dataclass(frozen=True, slots=True)
class PendingGap:
    error: MessagesPruned
    on_gap: OnGap | None
    mark_seen: Callable[[], Coroutine[Any, Any, object]]

    async def report(self) -> None:
        """Call `on_gap`, or raise `self.error` if `on_gap` is None. If `on_gap` raises, the gap is reported again."""
        if self.on_gap is not None and inspect.isawaitable(result := self.on_gap(self.error)):
            await result
        await self.mark_seen()
        if self.on_gap is None:
            raise self.error

    def report_blocking(self, run: Callable[[Coroutine[Any, Any, object]], object]) -> None:
        """Like `report`, but `on_gap` runs in the calling thread, so that it can use a blocking client."""
        if self.on_gap is not None and inspect.iscoroutine(result := self.on_gap(self.error)):
            run(result)
        run(self.mark_seen())
        if self.on_gap is None:
            raise self.error


def gap_in(attempt: TaskAttempt) -> MessagesPruned | None:
    """Return a `MessagesPruned` error if the attempt represents a gap, or None if it is an ordinary message."""
    match attempt.task.name.split():
        case ["gap", first, last]:
            return MessagesPruned(attempt.task.queue.removeprefix(SUBSCRIPTION_QUEUE), int(first), int(last))
    return None


async def follow_past_gaps(
    calls: Calls, name: str, request: FollowRequest, after: Offset
) -> AsyncGenerator[list[Change | CaughtUp] | MessagesPruned, None]:
    """Yield an ordered subscription's changes after the offset `after`, and a `MessagesPruned` for each gap.

    This waits while the cluster is unreachable or the user's quota has no room for the stream. After such a wait,
    changes of the last revision may be yielded again.
    """
    refused: RevisionError | None = None
    while True:
        found = await _skip_pruned(calls, name, after)
        if refused is not None and found.from_revision <= request.from_revision:
            raise refused
        if found.HasField("gap"):
            yield MessagesPruned(name, found.gap.first_revision, found.gap.last_revision)
            after = found.gap.last_revision, END_OF_REVISION
        if found.from_revision > request.from_revision:
            request.from_revision = found.from_revision
            request.from_time = 0
        try:
            # Pruning waits for a subscription, so a warning about it concerns topics that this one does not read.
            items_of = follow_lists(calls, request, calls.timeout, request.from_revision - 1, lambda _: None)
            async with aclosing(items_of) as lists:
                async for items in lists:
                    if isinstance(last := items[-1], Change):
                        after = max(after, (last.revision, last.sub))
                    yield items
        except RevisionError as error:
            refused = error
        except (Unavailable, QuotaExceeded, RateLimited) as error:
            refused = None
            if after[0] >= max(request.from_revision, 1):
                request.from_revision = after[0] + (after[1] == END_OF_REVISION)
                request.from_time = 0
            await (wait_for_quota(error) if isinstance(error, QuotaExceeded) else asyncio.sleep(RETRY_SECONDS))


async def _skip_pruned(calls: Calls, name: str, after: Offset) -> TaskSkipPrunedResponse:
    request = TaskSkipPrunedRequest(name=name, after=Place(revision=after[0], sub=after[1]))
    while True:
        try:
            return await calls.read(lambda e: e.tasks.SkipPruned, request, None)
        except (Unimplemented, NotFound):  # with older members, the subscription is not registered
            return TaskSkipPrunedResponse()
        except (Unavailable, RateLimited):
            await asyncio.sleep(RETRY_SECONDS)
