"""Reads the changes of an ordered subscription from the history, one batch ahead of the subscriber."""

import asyncio
import re
from collections import deque
from contextlib import aclosing
from fnmatch import translate
from typing import final

from kvstore.client.calls import Calls
from kvstore.client.errors import MessagesPruned
from kvstore.client.history import CaughtUp
from kvstore.client.logs import Logger
from kvstore.client.topics.gaps import follow_past_gaps
from kvstore.client.topics.ordered.stored_offset import NO_OFFSET
from kvstore.client.types import Change
from kvstore.common.queues.offsets import Offset, next_revision
from kvstore.common.queues.topics import is_reclaim, split_key
from kvstore.common.reserved import SUBSCRIPTION_KEYS
from kvstore.pb.history_pb2 import FollowRequest
from kvstore.pb.tasks_pb2 import TaskSetSubscriptionRequest

log = Logger(__name__)


@final
class ChangeReader:
    """Fills `pending` with the changes after an offset, or from the request's start point if there is no offset."""

    def __init__(self, calls: Calls, request: TaskSetSubscriptionRequest, after: Offset, wakeup: asyncio.Event) -> None:
        self.pending: deque[Change] = deque()
        self.gap: MessagesPruned | None = None  # a gap that follows `pending`; reading pauses while it is set
        self.error: Exception | None = None  # the error that stopped reading; it is raised after `pending` is delivered
        self.backlog_end: Offset | None = None  # the last change that existed when reading began, once it is known
        self._calls = calls
        self._last_offset = after  # the offset of the newest change that has been read
        self._wakeup = wakeup  # wakes the subscriber
        self._has_room = asyncio.Event()
        subscription = request.subscription
        self._name = subscription.name
        self._pattern: re.Pattern[str] | None = None
        if "*" in subscription.pattern or "?" in subscription.pattern:
            self._pattern = re.compile(translate(subscription.pattern))

        self._reads_topics = bool(subscription.pattern)
        self._request = FollowRequest(key=subscription.key, range_end=subscription.range_end)
        if after == NO_OFFSET:
            self._request.from_revision = request.from_revision
            self._request.from_time = request.from_time
        else:
            self._request.from_revision = next_revision(after)
        self._task = asyncio.create_task(self._read())

    def request_more(self) -> None:
        self._has_room.set()

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])

    async def _read(self) -> None:
        try:
            await self._follow()
        except Exception as error:  # the subscriber's iteration raises this error
            self.error = error
            self._wakeup.set()

    async def _follow(self) -> None:
        async with aclosing(follow_past_gaps(self._calls, self._name, self._request, self._last_offset)) as batches:
            async for batch in batches:
                if isinstance(batch, MessagesPruned):
                    await self._wait_for_room()
                    self.gap = batch
                    self._wakeup.set()
                elif isinstance(batch[0], CaughtUp):  # this marker comes in a list of its own
                    if self.backlog_end is None:
                        self.backlog_end = self._last_offset
                elif changes := self._deliverable_changes(batch):
                    await self._wait_for_room()
                    self._last_offset = changes[-1].revision, changes[-1].sub
                    self.pending.extend(changes)
                    self._wakeup.set()

    async def _wait_for_room(self) -> None:
        while self.pending or self.gap is not None:
            self._has_room.clear()
            await self._has_room.wait()

    def _deliverable_changes(self, batch: list[Change | CaughtUp]) -> list[Change]:
        """Return the changes of the batch that are new and meant for this subscriber."""
        changes = [item for item in batch if isinstance(item, Change)]
        # A subscriber to all keys must not see its own commits.
        changes = [change for change in changes if not change.event.kv.key.startswith(SUBSCRIPTION_KEYS)]

        last_revision, _ = self._last_offset
        if changes and changes[0].revision <= last_revision:  # a new stream repeats the start of a revision
            changes = [change for change in changes if (change.revision, change.sub) > self._last_offset]
        if self._reads_topics:
            # Only a change with a request ID can be a reclaim. Most changes have none, which saves the function call.
            changes = [change for change in changes if not (change.request_id and _is_reclaimed(change))]
        if self._pattern is not None:
            changes = [change for change in changes if _has_topic(change, self._pattern)]
        return self._without_erased(changes)

    def _without_erased(self, changes: list[Change]) -> list[Change]:
        revisions = [change.revision for change in changes if change.event.kv.erased]
        if not revisions:
            return changes
        log.warning("skipped changes whose values were erased", subscription=self._name, revisions=revisions)
        return [change for change in changes if not change.event.kv.erased]


def _has_topic(change: Change, pattern: re.Pattern[str]) -> bool:
    topic_and_key = split_key(change.event.kv.key)
    if topic_and_key is None:
        return False
    topic, _ = topic_and_key
    return pattern.fullmatch(topic) is not None


def _is_reclaimed(change: Change) -> bool:
    """Whether the cluster itself has deleted a topic's key to free space. Such a change is not a message."""
    return change.event.type == "DELETE" and is_reclaim(change.user, change.request_id)
