"""Dispatches the slow keys of a consumer group separately, so that they do not hold up its other keys.

A group's queue takes a limited number of messages, so one slow key can fill it. Such a key is *deferred*: it gets an
offset of its own, and its messages no longer count for that limit. Here the group has gone ahead of the slow key a:

    history    a a a a a a a a b a a c a a b a
                     ^ the offset of a   ^ the offset of the group, which skips a

A deferred key gets its next batch when it has finished the previous one. It rejoins the group once it has caught up.

In the protobuf messages, an offset is called `place`, and the digest that identifies a key is called `order`.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Final, final

from kvstore.pb.history_pb2 import Place
from kvstore.pb.tasks_pb2 import DeferredKey
from kvstore.queues.services.topics.feed import Feed
from kvstore.queues.services.topics.messages import (
    UNORDERED,
    KeyRange,
    Message,
    narrow_to_ordering_key,
)
from kvstore.queues.services.topics.stalls import StallDetector
from kvstore.queues.space.unread import queued
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.topics.gaps import row_after
from kvstore.store.replica import Replica

QUOTA_POLL_SECONDS: Final = 0.25


@final
class KeyDeferral:
    """The deferred keys of one consumer group.

    awaited_messages: an event that is put here under a message's id is set when that message has finished.
    """

    def __init__(
        self,
        replica: Replica,
        tasks: Tasks,
        feed: Feed,
        stalls: StallDetector,
        awaited_messages: dict[str, asyncio.Event],
        *,
        keys_max: int,
    ) -> None:
        self._replica = replica
        self._ledger = tasks.ledger
        self._feed = feed
        self._subscription = feed.subscription
        self._stalls = stalls
        self._awaited_messages = awaited_messages
        self._keys_max = keys_max
        self._queued_counts: dict[bytes, int] = {}  # by the digest of a deferred key

    @property
    def queued_messages(self) -> int:
        """An upper bound on the number of messages in the queue that have a deferred key."""
        return sum(self._queued_counts.values())

    @property
    def _group_offset(self) -> Place:
        return self._subscription.place

    # Deferring keys

    async def defer_busy_keys(self) -> list[bytes]:
        """Defer the keys with the most queued messages. Return their digests, for each of which `follow` must run."""
        store = self._replica.store
        subscription = self._subscription
        async with self._feed.offsets_lock:
            messages = queued(store, subscription.name, store.budget())
            counts_by_digest = Counter([message.order async for message in messages if message.order != UNORDERED])
            digests = self._choose_keys_to_defer(counts_by_digest)
            if digests:
                group_offset = self._group_offset
                new_keys = [DeferredKey(order=digest, place=group_offset) for digest in digests]
                await self._feed.propose(group_offset, deferred_keys=[*subscription.deferred, *new_keys])
            self._queued_counts = {key.order: counts_by_digest[key.order] for key in subscription.deferred}

        return digests

    def _choose_keys_to_defer(self, counts_by_digest: Counter[bytes]) -> list[bytes]:
        """Return the digests of the keys to defer. Only busy keys qualify, since each costs a pass over the history."""
        already_deferred = {key.order for key in self._subscription.deferred}
        busy = [digest for digest, count in counts_by_digest.most_common() if self._stalls.is_busy_key(count)]
        candidates = [digest for digest in busy if digest not in already_deferred]
        free_slots = self._keys_max - len(already_deferred)
        return candidates[:free_slots]

    # Dispatching a deferred key

    async def follow(self, key_digest: bytes, on_batch: Callable[[], None]) -> None:
        """Dispatch the messages of a deferred key, a batch at a time, until it has caught up with the group."""
        key_range = self._feed.key_range
        while True:
            await self._wait_until_key_is_drained(key_digest)
            await self._wait_for_quota()
            key_offset = await self._offset_of(key_digest)

            # This read may be long, so it runs without the lock, while the group goes on.
            # The offset is copied, so that it stays as it is now.
            already_read_to = Place(revision=self._group_offset.revision, sub=self._group_offset.sub)
            messages = await self._read_key(key_digest, key_range, after=key_offset)
            if messages:  # a message reveals the key behind the digest, so later reads can skip other keys
                key_range = narrow_to_ordering_key(self._feed.key_range, messages[0].key)

            has_rejoined = await self._dispatch_batch(key_digest, key_range, messages, already_read_to=already_read_to)
            if has_rejoined:
                return
            on_batch()

    async def _wait_until_key_is_drained(self, key_digest: bytes) -> None:
        """Wait until the queue has no message with this key. They finish in order, so wait for the last in line."""
        awaited = self._awaited_messages
        while (last_message_id := self._ledger.last_in_line(key_digest)) is not None:
            finished = asyncio.Event()
            awaited[last_message_id] = finished
            try:
                await finished.wait()
            finally:
                if awaited.get(last_message_id) is finished:  # do not remove the entry of a newer dispatcher
                    del awaited[last_message_id]

    async def _wait_for_quota(self) -> None:
        """Wait while dispatch is suspended, because the store or a quota is short of space."""
        while self._feed.backpressure.poll_suspended(self.queued_messages):  # noqa: ASYNC110
            await asyncio.sleep(QUOTA_POLL_SECONDS)

    async def _offset_of(self, key_digest: bytes) -> Place:
        async with self._feed.offsets_lock:
            self._feed.check_version()  # raises if something else has changed the subscription
            return next(key.place for key in self._subscription.deferred if key.order == key_digest)

    async def _read_key(self, key_digest: bytes, key_range: KeyRange, *, after: Place) -> list[Message]:
        """Read a deferred key's messages up to the group's current offset, or until they fill a batch."""
        key_messages: list[Message] = []
        next_row = row_after(after)
        end_row = row_after(self._group_offset)
        while next_row < end_row and len(key_messages) < self._feed.full_batch:
            messages, next_row = await self._feed.read(key_range, offset=after, start_row=next_row, end_row=end_row)
            key_messages += [message for message in messages if message.order == key_digest]
        return key_messages

    async def _dispatch_batch(
        self, key_digest: bytes, key_range: KeyRange, messages: list[Message], *, already_read_to: Place
    ) -> bool:
        """Propose a key's next batch. Return whether it was the last one, with which the key has rejoined the group."""
        async with self._feed.offsets_lock:
            # Add the messages that the group has skipped since the read. The lock keeps it from skipping any more.
            if len(messages) < self._feed.full_batch:
                messages += await self._read_key(key_digest, key_range, after=already_read_to)

            batch_size = self._feed.batch_size_max()  # less than `full_batch` while the store is nearly full
            has_caught_up = len(messages) < batch_size
            if has_caught_up:
                await self._rejoin_group(key_digest, messages)
            else:
                await self._advance_key(key_digest, messages[:batch_size])
        return has_caught_up

    async def _advance_key(self, key_digest: bytes, batch: list[Message]) -> None:
        """Propose a batch of a deferred key, and move the key's offset to the end of that batch."""
        advanced = DeferredKey(order=key_digest, place=batch[-1].place)
        await self._feed.propose(self._group_offset, batch, [*self._deferred_keys_except(key_digest), advanced])
        self._queued_counts[key_digest] = len(batch)

    async def _rejoin_group(self, key_digest: bytes, last_batch: list[Message]) -> None:
        await self._feed.propose(self._group_offset, last_batch, self._deferred_keys_except(key_digest))
        self._queued_counts.pop(key_digest, None)

    def _deferred_keys_except(self, key_digest: bytes) -> list[DeferredKey]:
        return [key for key in self._subscription.deferred if key.order != key_digest]
