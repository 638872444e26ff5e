"""Dispatch for consumer groups: the leader reads their messages from the history, and proposes them for their queues.

At most `WINDOW` messages of a group are in its queue; the rest stay in the history at no extra cost. Each proposal adds
a batch of messages and advances the group's offset. A batch may be proposed twice, if two members believe that they
lead or a response was lost. Apply accepts only one batch from each offset.

Messages with the same key are delivered one at a time, so a failing or slow key can fill the window while consumers are
idle. The group is then *stalled*. Such a key is *deferred*: it gets an offset of its own, and its messages no longer
count for the window. Here the key a is deferred, so that the first b and c could be dispatched:

    history    a a a a a a a a b a a c a a b a
                     ^ the offset of a   ^ the offset of the group, which skips a

A deferred key gets its next batch when it has finished the previous one. It rejoins the group once it has caught up.
If a group is stalled and no key can be deferred, the window grows instead.

In the protobuf messages, an offset is called `place`, and the digest that identifies a key is called `order`.
`row_after(offset)` is the row of the history at which reading continues. Offsets are compared by these rows.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import aclosing
from typing import Final, NamedTuple, final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.offsets import END_OF_REVISION
from kvstore.mvcc import schema
from kvstore.mvcc.history.log import events_of
from kvstore.pb.history_pb2 import Place
from kvstore.pb.tasks_pb2 import DeferredKey, DeferredKeys, Subscription, TaskCommand, TasksFeed
from kvstore.server.server import KvServer
from kvstore.server.space.unread import queued
from kvstore.services.history.follow import new_spans
from kvstore.services.topics.backpressure import Backpressure
from kvstore.services.topics.messages import (
    KEY_BYTES_MAX,
    UNORDERED,
    KeyRange,
    Message,
    narrow_to_ordering_key,
    select_messages,
)
from kvstore.services.topics.stalls import StallDetector
from kvstore.services.topics.window import Window, queue_length
from kvstore.state.command import Op
from kvstore.state.tasks.ledger.index import TASK_BYTES
from kvstore.state.tasks.tables.consumer_groups import OFFSET_ADVANCED, next_revision
from kvstore.state.topics.gaps import row_after

WINDOW: Final = 1000  # maximum number of messages in a group's queue; it is refilled when half empty
FED_MAX: Final = 500  # maximum number of messages in a batch, which is one log entry
SMALL_BATCH: Final = 10  # maximum number of messages in a batch while the store is nearly full
DEFERRED_MAX: Final = 64  # maximum deferred keys per group; each queue change rewrites their offsets
IDLE_REVISIONS_MAX: Final = 10_000  # the offset is advanced after this many revisions, even if none had a message
READS_MAX: Final = 16  # maximum number of subscriptions reading events at once; each holds values in memory
STALL_BACKOFF_POLLS: Final = 8  # how many polls to skip after a stall that could not be relieved
QUOTA_POLL_SECONDS: Final = 0.25

_OLDEST_RETAINED: Final = 0  # a read from this revision begins at the oldest change that the history still has


@final
class Shared:
    """The state that the dispatchers of one member share."""

    def __init__(self, server: KvServer) -> None:
        self.server = server
        self.dispatcher_count = 0
        self.waiting_for_room: dict[str, Dispatcher] = {}  # by the name of the queue
        self.awaited_messages: dict[str, asyncio.Event] = {}  # by id; the event is set when that message has finished
        self.read_slots = asyncio.Semaphore(READS_MAX)


class _Version(NamedTuple):
    """The fields of a subscription by which its dispatcher notices that something else has changed it."""

    id: int  # changes with the definition, and with a seek
    gaps: int  # counts how often unread messages were pruned
    deferrals: int  # counts the updates of the deferred keys


@final
class Dispatcher:
    """Fills the queue of one consumer group, until a proposal fails."""

    def __init__(self, shared: Shared, queue_name: str, subscription: Subscription) -> None:
        self._shared = shared
        self._server = shared.server
        self._ledger = shared.server.tasks.ledger
        self._queue_name = queue_name
        self._subscription = subscription  # a reference into the ledger, so apply keeps it up to date
        self._expected_version = _Version(subscription.id, subscription.gaps, subscription.deferrals)
        self._key_range: KeyRange = range_bounds(subscription.key, subscription.range_end)

        self._window = Window(self._ledger, queue_name, size=WINDOW, exempt_max=DEFERRED_MAX * WINDOW)
        self._stalls = StallDetector(self._ledger, queue_name, threshold=max(WINDOW // DEFERRED_MAX, 2))
        batch_bytes_max = FED_MAX * (TASK_BYTES + KEY_BYTES_MAX)
        self._backpressure = Backpressure(self._server, queue_name, subscription.name, batch_bytes_max)

        # For the digest of each deferred key: an upper bound on the number of that key's messages in the queue.
        self._deferred_counts: dict[bytes, int] = {}
        self._key_followers = asyncio.TaskGroup()  # runs `_follow_deferred_key` for each deferred key
        self._offsets_lock = asyncio.Lock()  # this dispatcher changes offsets and deferred keys only under this lock
        self._room_or_stall = asyncio.Event()

    async def run(self) -> None:
        """Dispatch until an error occurs, which is raised in an ExceptionGroup."""
        async with self._key_followers:
            for key in self._subscription.deferred:
                self._key_followers.create_task(self._follow_deferred_key(key_digest=key.order))
            await self._follow_group()

    # Dispatching from the group's offset

    async def _follow_group(self) -> None:
        subscription = self._subscription
        start_revision = next_revision(subscription.place)
        spans = new_spans(self._server.hub, subscription.key, subscription.range_end, start_revision)
        async with aclosing(spans):
            async for first_revision, last_revision in spans:
                if first_revision <= last_revision:  # an empty span only reports progress
                    await self._dispatch_revisions(first_revision, last_revision)
                # Store the progress, so that the next leader need not read these revisions again.
                if last_revision - subscription.place.revision >= IDLE_REVISIONS_MAX:
                    async with self._offsets_lock:
                        await self._propose(Place(revision=last_revision, sub=END_OF_REVISION))

    async def _dispatch_revisions(self, first_revision: int, last_revision: int) -> None:
        next_row = schema.event_from(first_revision if first_revision > 1 else _OLDEST_RETAINED)
        end_row = schema.event_from(last_revision + 1)
        # With few dispatchers, the first read does not yield, so that its messages make it into the next log entry.
        is_urgent = self._shared.dispatcher_count <= READS_MAX
        while next_row < end_row:
            messages, next_row = await self._read_messages(
                self._key_range, self._subscription.place, next_row, end_row, is_urgent=is_urgent
            )
            is_urgent = False
            while messages:
                await self._wait_for_room()
                async with self._offsets_lock:
                    handled_count = await self._propose_batch(messages)
                del messages[:handled_count]

    async def _propose_batch(self, messages: list[Message]) -> int:
        """Propose as many messages as fit, skipping those of deferred keys. Return how many it proposed or skipped."""
        is_outdated = row_after(messages[0].place) <= row_after(self._subscription.place)
        if is_outdated:  # the offset has moved past these messages since they were read
            raise OFFSET_ADVANCED.fresh()
        deferred_digests = {key.order for key in self._subscription.deferred}
        room = max(self._room(), 1)  # the room may have vanished during the wait for the lock
        batch_size = min(room, self._batch_size_max())

        batch: list[Message] = []
        handled_count = 0
        for message in messages:
            if message.order not in deferred_digests:
                if len(batch) == batch_size:
                    break
                batch.append(message)
            handled_count += 1
        new_offset = messages[handled_count - 1].place
        await self._propose(new_offset, batch)
        return handled_count

    async def _read_messages(
        self, key_range: KeyRange, offset: Place, start_row: bytes, end_row: bytes, *, is_urgent: bool = False
    ) -> tuple[list[Message], bytes]:
        """Read one chunk of the history after `offset`. Return its messages, and the row at which to continue."""
        async with self._shared.read_slots:
            if not is_urgent:
                await asyncio.sleep(0)  # yield, so that the subscriptions do not all read in one turn of the loop
            if offset.revision:  # retention may have moved the offset, and pruned the revisions before it
                start_row = max(start_row, row_after(offset))
            async with aclosing(events_of(self._server.store, *key_range, start_row, end_row)) as chunks:
                async for events in chunks:
                    last_row, _ = events[-1]
                    next_row = last_row + b"\0"
                    return select_messages(self._subscription, self._queue_name, events), next_row
        return [], end_row

    async def _propose(
        self, new_offset: Place, messages: Sequence[Message] = (), deferred_keys: Sequence[DeferredKey] | None = None
    ) -> None:
        """Propose messages and the group's new offset. After a KvError, the proposal may still be applied.

        deferred_keys: if given, replaces the list of deferred keys and their offsets.
        """
        subscription = self._subscription
        self._check_version()
        feed = TasksFeed(
            queue=self._queue_name,
            id=subscription.id,
            after=subscription.place,
            place=max(new_offset, subscription.place, key=row_after),  # retention may have moved the offset further
            changes=messages,
            deferrals=subscription.deferrals,
            deferred=None if deferred_keys is None else DeferredKeys(keys=deferred_keys),
        )
        await self._server.propose_one(Op.TASK, TaskCommand(feed=feed).SerializeToString())
        if deferred_keys is not None:  # apply has counted this dispatcher's own update
            self._expected_version = self._expected_version._replace(deferrals=feed.deferrals + 1)

    def _check_version(self) -> None:
        """Raise KvError if a seek, a gap or an earlier dispatcher's late proposal has changed the subscription."""
        subscription = self._subscription
        if self._expected_version != (subscription.id, subscription.gaps, subscription.deferrals):
            raise OFFSET_ADVANCED.fresh()

    # Waiting for room

    def _room(self) -> int:
        """Return how many more messages the queue can take."""
        deferred_messages = sum(self._deferred_counts.values())
        if self._backpressure.poll_suspended(deferred_messages):
            return 0
        return self._window.room(deferred_messages)

    def _batch_size_max(self) -> int:
        return min(SMALL_BATCH, FED_MAX) if self._backpressure.is_store_nearly_full() else FED_MAX

    async def _wait_for_room(self) -> None:
        """If the window is full, wait until half of it is free, or until relieving a stall has made any room."""
        if self._room() > 0:
            return
        self._stalls.restart()
        self._window.shrink()

        waiting = self._shared.waiting_for_room
        waiting[self._queue_name] = self
        try:
            while self._room() < WINDOW // 2:
                self._room_or_stall.clear()
                await self._room_or_stall.wait()
                if self._room() >= WINDOW // 2:
                    return
                await self._relieve_stall()
                if self._room() > 0:
                    return
        finally:
            if waiting.get(self._queue_name) is self:  # do not remove the entry of a newer dispatcher
                del waiting[self._queue_name]

    def wake_if_room(self) -> None:
        if self._room() >= WINDOW // 2:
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

        Finding the busy keys reads the whole queue. So if neither remedy helps, the next try comes after a backoff.
        """
        self._stalls.start_backoff(STALL_BACKOFF_POLLS)
        has_deferred_a_key = await self._defer_busy_keys()
        if has_deferred_a_key:
            self._stalls.end_backoff()
            return
        if not self._stalls.is_backing_off:
            return  # reading the queue took longer than the backoff, so the next try is due already

        if self._stalls.is_barely_draining and self._room() < WINDOW // 2:
            self._window.grow()
            if self._room() > 0:
                self._stalls.end_backoff()

    # Deferred keys

    async def _defer_busy_keys(self) -> bool:
        """Give the keys with the most queued messages offsets of their own. Return whether any key was deferred."""
        store = self._server.store
        subscription = self._subscription
        if store.feature_level < schema.LEVEL_DELIVERY:
            return False

        async with self._offsets_lock:
            messages = queued(store, subscription.name, store.budget())
            counts_by_digest = Counter([message.order async for message in messages if message.order != UNORDERED])
            digests = self._choose_keys_to_defer(counts_by_digest)
            if digests:
                group_offset = subscription.place
                new_keys = [DeferredKey(order=digest, place=group_offset) for digest in digests]
                await self._propose(group_offset, deferred_keys=[*subscription.deferred, *new_keys])
            self._deferred_counts = {key.order: counts_by_digest[key.order] for key in subscription.deferred}

        for digest in digests:
            self._key_followers.create_task(self._follow_deferred_key(digest))
        return bool(digests)

    def _choose_keys_to_defer(self, counts_by_digest: Counter[bytes]) -> list[bytes]:
        """Return the digests of the keys to defer. Only busy keys qualify, since each costs a pass over the history."""
        already_deferred = {key.order for key in self._subscription.deferred}
        busy = [digest for digest, count in counts_by_digest.most_common() if self._stalls.is_busy_key(count)]
        candidates = [digest for digest in busy if digest not in already_deferred]
        free_slots = DEFERRED_MAX - len(already_deferred)
        return candidates[:free_slots]

    async def _follow_deferred_key(self, key_digest: bytes) -> None:
        """Dispatch the messages of a deferred key, a batch at a time, until it has caught up with the group."""
        key_range = self._key_range
        while True:
            await self._wait_until_key_is_drained(key_digest)
            while self._backpressure.poll_suspended(sum(self._deferred_counts.values())):  # noqa: ASYNC110
                await asyncio.sleep(QUOTA_POLL_SECONDS)
            async with self._offsets_lock:
                self._check_version()
                key_offset = next(key.place for key in self._subscription.deferred if key.order == key_digest)

            # This read may be long, so it runs without the lock, while the group goes on.
            messages, old_group_offset = await self._read_key(key_digest, key_range, key_offset)
            # The subscription stores only the key's digest. A message has the key itself, so later reads can be limited
            # to that key.
            if messages:
                key_range = narrow_to_ordering_key(self._key_range, messages[0].key)

            async with self._offsets_lock:
                # Add the messages that the group has skipped meanwhile. The lock keeps it from skipping any more.
                if len(messages) < FED_MAX:
                    skipped_meanwhile, _ = await self._read_key(key_digest, key_range, old_group_offset)
                    messages += skipped_meanwhile
                batch_size = self._batch_size_max()
                has_caught_up = len(messages) < batch_size
                if has_caught_up:
                    await self._rejoin_group(key_digest, messages)
                    return
                await self._advance_key(key_digest, messages[:batch_size])
            self.wake_if_room()

    async def _advance_key(self, key_digest: bytes, batch: list[Message]) -> None:
        """Propose a batch of a deferred key, and move the key's offset to the end of that batch."""
        advanced = DeferredKey(order=key_digest, place=batch[-1].place)
        await self._propose(self._subscription.place, batch, [*self._deferred_keys_except(key_digest), advanced])
        self._deferred_counts[key_digest] = len(batch)

    async def _rejoin_group(self, key_digest: bytes, last_batch: list[Message]) -> None:
        await self._propose(self._subscription.place, last_batch, self._deferred_keys_except(key_digest))
        self._deferred_counts.pop(key_digest, None)

    def _deferred_keys_except(self, key_digest: bytes) -> list[DeferredKey]:
        return [key for key in self._subscription.deferred if key.order != key_digest]

    async def _wait_until_key_is_drained(self, key_digest: bytes) -> None:
        """Wait until the queue has no message with this key."""
        awaited = self._shared.awaited_messages
        while (last_message_id := self._ledger.last_in_line(key_digest)) is not None:
            finished = asyncio.Event()
            awaited[last_message_id] = finished
            try:
                await finished.wait()
            finally:
                if awaited.get(last_message_id) is finished:  # do not remove the entry of a newer dispatcher
                    del awaited[last_message_id]

    async def _read_key(self, key_digest: bytes, key_range: KeyRange, offset: Place) -> tuple[list[Message], Place]:
        """Read a deferred key's messages from `offset` up to the group's offset, or until there are FED_MAX of them.

        Returns the messages, and a copy of the group's offset as it was when the read began.
        """
        group_offset = Place(revision=self._subscription.place.revision, sub=self._subscription.place.sub)
        key_messages: list[Message] = []
        next_row = row_after(offset)
        end_row = row_after(group_offset)
        while next_row < end_row and len(key_messages) < FED_MAX:
            messages, next_row = await self._read_messages(key_range, offset, next_row, end_row)
            key_messages += [message for message in messages if message.order == key_digest]
        return key_messages, group_offset
