"""Dispatch for consumer groups: the leader reads their messages from the history, and proposes them for their queues.

At most `WINDOW` messages of a group are in its queue; the rest stay in the history at no extra cost.

Messages with the same key are delivered one at a time, so a failing or slow key can fill the window while consumers are
idle. The group is then *stalled*. Such a key is *deferred*: the group skips it, and deferral.py dispatches it at its
own pace. If no key can be deferred, the window grows instead.

In the protobuf messages, an offset is called `place`, and the digest that identifies a key is called `order`.
"""

import asyncio
from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from typing import Final, final

from kvstore.common.queues.offsets import END_OF_REVISION
from kvstore.pb.history_pb2 import Place
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.services.topics.deferral import KeyDeferral
from kvstore.queues.services.topics.feed import Feed
from kvstore.queues.services.topics.messages import (
    Message,
)
from kvstore.queues.services.topics.stalls import StallDetector
from kvstore.queues.services.topics.window import Window, queue_length
from kvstore.queues.state.tasks.tables.consumer_groups import OFFSET_ADVANCED, next_revision
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.topics.gaps import row_after
from kvstore.store.replica import Replica
from kvstore.store.services.history.spans import Span, new_spans
from kvstore.store.space.quota import Quota
from kvstore.store.state.mvcc import schema

WINDOW: Final = 1000  # maximum number of messages in a group's queue; it is refilled when half empty
FED_MAX: Final = 500  # maximum number of messages that a `Feed` proposes in one log entry
DEFERRED_MAX: Final = 64  # maximum deferred keys per group; each queue change rewrites their offsets
IDLE_REVISIONS_MAX: Final = 10_000  # the offset is advanced after this many revisions, even if none had a message
READS_MAX: Final = 16  # maximum number of subscriptions reading events at once; each holds values in memory
STALL_BACKOFF_POLLS: Final = 8  # how many polls to skip after a stall that could not be relieved

_OLDEST_RETAINED: Final = 0  # a read from this revision begins at the oldest change that the history still has


@final
class DispatcherRegistry:
    """The state that the dispatchers of one member share."""

    def __init__(self, replica: Replica, tasks: Tasks, quota: Quota) -> None:
        self.replica = replica
        self.tasks = tasks
        self.quota = quota
        self.dispatcher_count = 0
        self.waiting_for_room: dict[str, Dispatcher] = {}  # by the name of the queue
        self.awaited_messages: dict[str, asyncio.Event] = {}  # by id; the event is set when that message has finished
        self.read_slots = asyncio.Semaphore(READS_MAX)

    @contextmanager
    def waiting(self, queue_name: str, dispatcher: Dispatcher) -> Iterator[None]:
        """List a dispatcher among those that are woken when their queues change."""
        self.waiting_for_room[queue_name] = dispatcher
        try:
            yield
        finally:
            if self.waiting_for_room.get(queue_name) is dispatcher:  # do not remove the entry of a newer dispatcher
                del self.waiting_for_room[queue_name]


@final
class Dispatcher:
    """Fills the queue of one consumer group, until a proposal fails.

    It decides when to dispatch, and how much. Its `Feed` does the reading and proposing.
    """

    def __init__(self, registry: DispatcherRegistry, queue_name: str, subscription: Subscription) -> None:
        self._registry = registry
        self._replica = registry.replica
        self._ledger = registry.tasks.ledger
        self._queue_name = queue_name
        self._subscription = subscription  # a reference into the ledger, so apply keeps it up to date
        self._feed = Feed(
            self._replica,
            registry.tasks,
            registry.quota,
            queue_name,
            subscription,
            registry.read_slots,
            full_batch=FED_MAX,
        )

        # The messages of deferred keys are exempt from the window. Each such key may have filled a whole window.
        self._window = Window(self._ledger, queue_name, size=WINDOW, exempt_max=DEFERRED_MAX * WINDOW)
        # DEFERRED_MAX keys with this many messages each fill the window. A key with one message blocks nothing.
        busy_key_messages = max(WINDOW // DEFERRED_MAX, 2)
        self._stalls = StallDetector(self._ledger, queue_name, threshold=busy_key_messages)
        self._room_or_stall = asyncio.Event()  # wakes `_wait_for_room`, which then finds out which of the two it is

        self._deferral = KeyDeferral(
            self._replica,
            registry.tasks,
            self._feed,
            self._stalls,
            registry.awaited_messages,
            keys_max=DEFERRED_MAX,
        )
        self._key_followers = asyncio.TaskGroup()  # has a task for each deferred key

    async def run(self) -> None:
        """Dispatch until an error occurs, which is raised in an ExceptionGroup."""
        async with self._key_followers:
            for key in self._subscription.deferred:
                self._start_key_follower(key_digest=key.order)
            await self._follow_group()

    def _start_key_follower(self, key_digest: bytes) -> None:
        self._key_followers.create_task(self._deferral.follow(key_digest, on_batch=self.wake_if_room))

    # Dispatching from the group's offset

    async def _follow_group(self) -> None:
        subscription = self._subscription
        start_revision = next_revision(subscription.place)
        # A span is a run of new revisions. It is empty if none of them changes the subscribed keys.
        spans = new_spans(self._replica.hub, subscription.key, subscription.range_end, start_revision)
        async with aclosing(spans):
            async for span in spans:
                if not span.is_empty:
                    await self._dispatch_revisions(span)
                # Store the progress, so that the next leader need not read these revisions again.
                if span.last - subscription.place.revision >= IDLE_REVISIONS_MAX:
                    async with self._feed.offsets_lock:
                        await self._feed.propose(Place(revision=span.last, sub=END_OF_REVISION))

    async def _dispatch_revisions(self, span: Span) -> None:
        # A group that starts at the beginning takes whatever is left, even if revision 1 has been pruned.
        next_row = schema.event_from(span.first if span.first > 1 else _OLDEST_RETAINED)
        end_row = schema.event_from(span.last + 1)
        # With few dispatchers, the first read does not yield, so that its messages make it into the next log entry.
        is_urgent = self._registry.dispatcher_count <= READS_MAX
        while next_row < end_row:
            messages, next_row = await self._feed.read(
                self._feed.key_range, self._subscription.place, next_row, end_row, is_urgent=is_urgent
            )
            is_urgent = False
            while messages:
                await self._wait_for_room()
                async with self._feed.offsets_lock:
                    handled_count = await self._propose_batch(messages)
                del messages[:handled_count]

    async def _propose_batch(self, messages: list[Message]) -> int:
        """Propose as many messages as fit, skipping those of deferred keys. Return how many it proposed or skipped."""
        # Offsets have no order of their own, so their rows in the history are compared.
        is_outdated = row_after(messages[0].place) <= row_after(self._subscription.place)
        if is_outdated:  # the offset has moved past these messages since they were read
            raise OFFSET_ADVANCED.fresh()
        deferred_digests = {key.order for key in self._subscription.deferred}
        room = max(self._room(), 1)  # the room may have vanished during the wait for the lock
        batch_size = min(room, self._feed.batch_size_max())

        batch: list[Message] = []
        handled_count = 0  # includes the skipped messages, since the offset moves past them too
        for message in messages:
            if message.order not in deferred_digests:
                if len(batch) == batch_size:
                    break
                batch.append(message)
            handled_count += 1
        new_offset = messages[handled_count - 1].place
        await self._feed.propose(new_offset, batch)
        return handled_count

    # Waiting for room

    def _room(self) -> int:
        """Return how many more messages the queue can take."""
        deferred_messages = self._deferral.queued_messages
        must_save_space = self._feed.backpressure.poll_suspended(deferred_messages)  # for the store or for a quota
        if must_save_space:
            return 0
        return self._window.room(deferred_messages)

    def _is_half_free(self) -> bool:
        return self._room() >= WINDOW // 2

    async def _wait_for_room(self) -> None:
        """If the window is full, wait until half of it is free, or until relieving a stall has made any room."""
        if self._room() > 0:
            return
        self._stalls.restart()  # the queue has been refilled, so its earlier lengths say nothing about a stall
        self._window.shrink()  # take back the growth that an earlier stall no longer needs

        with self._registry.waiting(self._queue_name, self):
            while not self._is_half_free():
                self._room_or_stall.clear()
                await self._room_or_stall.wait()
                if self._is_half_free():
                    return
                await self._relieve_stall()  # the event was set for a stall
                if self._room() > 0:
                    return

    def wake_if_room(self) -> None:
        if self._is_half_free():
            self._room_or_stall.set()

    def wake_if_room_or_stalled(self) -> None:
        """Wake this dispatcher if it has room or is stalled. Call this at a fixed interval while it waits for room."""
        queue = self._ledger.queues.get(self._queue_name)
        has_consumers = queue is not None and queue.worker_count > 0
        if has_consumers:
            self.wake_if_room()  # a quota may have been raised, or freed by another subscription

        is_stalled = self._stalls.poll(queue_length(self._ledger, self._queue_name))
        if is_stalled:
            self._room_or_stall.set()

    async def _relieve_stall(self) -> None:
        """Make room for the messages of other keys: defer the busy keys, or else grow the window.

        Deferring helps if a few keys fill the window, such as one key with 900 messages. It does not help if 200
        failing keys have 5 messages each, or if DEFERRED_MAX keys are deferred already. The window then grows, unless
        the queue is draining anyway.

        Finding the busy keys reads the whole queue. So each try begins a backoff, which is lifted if the try helps.
        """
        self._stalls.start_backoff(STALL_BACKOFF_POLLS)
        deferred_digests = await self._deferral.defer_busy_keys()
        for key_digest in deferred_digests:
            self._start_key_follower(key_digest)
        if deferred_digests or self._try_growing_window():
            self._stalls.end_backoff()

    def _try_growing_window(self) -> bool:
        """Grow the window if the stall persists. Return whether that has made room."""
        is_next_try_due = not self._stalls.is_backing_off  # the backoff ran out while the queue was being read
        if is_next_try_due:
            return False
        is_still_stalled = self._stalls.is_barely_draining and not self._is_half_free()
        if not is_still_stalled:
            return False
        self._window.grow()
        return self._room() > 0
