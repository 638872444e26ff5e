"""Dispatch for consumer groups: the leader follows the changes of their keys and proposes them as tasks.

At most `WINDOW` changes of a subscription are in its queue (the *window*); the rest stay in the history at no extra
cost. A batch (TasksFeed) may be proposed twice, if two members believe that they lead or a response was lost. Apply
accepts only one batch from each offset.

Messages with the same key are delivered one at a time, so a failing or slow key can fill the window while consumers are
idle. Such a key is *deferred*: it gets an offset of its own, and its messages no longer count for the window.

    log        a a a a a a a a b a a c a a b a
                     ^ the offset of a       ^ the offset of the group, which skips a

A deferred key gets its next batch when it has finished the previous one. It rejoins the group once it has caught up.
If more keys are stuck than can be deferred, the window grows instead, by the number of messages that wait behind an
earlier message of their key.

Names:

    source   the subscription's definition; its `place` is the group's offset
    order    the digest of a message's ordering key
    Fed      a change in a batch: its key, its `order` and its offset
    row      the key of an event in the history; rows sort like offsets, so `row_after` serves to compare offsets

A queue counts its messages as `waiting` for a consumer, `running`, `delayed` until a retry, or `behind` an earlier
message with their key. Its `listeners` are the connected consumers.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import aclosing
from hashlib import blake2b
from typing import Final, final

import structlog

from kvstore.common.key_ranges import range_bounds
from kvstore.common.offsets import END_OF_REVISION
from kvstore.common.topics import order_of
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.history.log import events_of
from kvstore.mvcc.quotas import QuotaChanges
from kvstore.mvcc.reads.search import StoredEvent
from kvstore.pb.history_pb2 import Place
from kvstore.pb.tasks_pb2 import DeferredKey, DeferredKeys, Fed, Subscription, TaskCommand, TasksFeed
from kvstore.server.server import KvServer
from kvstore.server.space.unread import queued
from kvstore.services.history.follow import new_spans
from kvstore.state.command import Op
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.ledger.index import TASK_BYTES
from kvstore.state.tasks.tables.consumer_groups import OFFSET_ADVANCED, next_revision
from kvstore.state.topics.gaps import row_after
from kvstore.state.topics.quotas import first_exceeded_quota, limits_of
from kvstore.state.topics.selection import is_of_kind, is_wanted, pattern_of

log = structlog.get_logger(__name__)

WINDOW: Final = 1000  # maximum number of messages in a group's queue; it is refilled when half empty
FED_MAX: Final = 500  # messages in one log entry
CROWDED_FED_MAX: Final = 10  # messages in one log entry while the store is nearly full
CROWDED_WINDOW: Final = 50  # how many messages may be delayed or behind while the store is nearly full
DEFERRED_MAX: Final = 64  # maximum deferred keys per group; each queue change rewrites their offsets
KEY_BYTES_MAX: Final = 1024  # message keys are truncated to this length in tasks, to bound the entry size
PASSED_MAX: Final = 10_000  # the offset is advanced after this many revisions, even if none had a message
READS_MAX: Final = 16  # maximum number of subscriptions reading events at once; each holds values in memory
CALM_POLLS: Final = 8  # after finding no key to defer, a stalled dispatcher skips this many polls
QUOTA_POLL_SECONDS: Final = 0.25

Bounds = tuple[bytes, bytes | None]


@final
class Shared:
    """The state that the dispatchers of one member share."""

    def __init__(self, server: KvServer) -> None:
        self.server = server
        self.count = 0  # the number of running dispatchers
        self.full: dict[str, Dispatcher] = {}  # by queue: the dispatchers that wait for room in their windows
        # Events that are set when a deferred key's last queued message finishes, keyed by that message's task id.
        self.tails: dict[str, asyncio.Event] = {}
        self.reads = asyncio.Semaphore(READS_MAX)


@final
class Dispatcher:
    """Fills the queue of one consumer group, until a proposal fails."""

    def __init__(self, shared: Shared, queue: str, source: Subscription) -> None:
        self._shared = shared
        self._server = shared.server
        self._ledger = shared.server.tasks.ledger
        self._queue = queue
        self._source = source  # a reference into the ledger, so apply keeps it up to date
        # A change of the definition, a new gap, and a change of the deferred keys each raise one of these numbers.
        self._expected_version = source.id, source.gaps, source.deferrals
        self._bounds: Bounds = range_bounds(source.key, source.range_end)
        self._tasks = asyncio.TaskGroup()
        self._proposing = asyncio.Lock()  # the offsets and the deferred keys change only under this lock
        self._deferred_counts: dict[bytes, int] = {}  # for each deferred key, an upper bound on its queued messages
        self._wake = asyncio.Event()
        self._size_at_last_poll = 0  # how many messages the full queue had at the last poll
        self._drained_per_poll = 0  # how many messages left the queue between the last two polls
        self._polls_to_skip = 0  # before looking for keys to defer again
        self._overflow = 0  # extra window space for messages queued behind another message with the same key
        self._is_over_quota = False

    async def run(self) -> None:
        """Dispatch until an error occurs, which is raised in an ExceptionGroup."""
        async with self._tasks:
            for key in self._source.deferred:
                self._tasks.create_task(self._follow_key(key.order))
            await self._follow()

    # The group's offset

    async def _follow(self) -> None:
        source = self._source
        begin = next_revision(source.place)
        async with aclosing(new_spans(self._server.hub, source.key, source.range_end, begin)) as spans:
            async for first, last in spans:
                if first <= last:
                    await self._dispatch_revisions(first, last)
                # Store the progress, so that the next leader need not read these revisions again.
                if last - source.place.revision >= PASSED_MAX:
                    async with self._proposing:
                        await self._propose(_end_of(last))

    async def _dispatch_revisions(self, first: int, last: int) -> None:
        """Propose the changes of these revisions that the subscription wants."""
        # Starting at revision 1 means starting at the oldest retained event, which is requested with revision 0.
        begin = schema.event_from(first if first > 1 else 0)
        end = schema.event_from(last + 1)
        # With few dispatchers, read without yielding first, so that the messages make it into the next log entry.
        is_urgent = self._shared.count <= READS_MAX
        while begin < end:
            changes, begin = await self._read_batch(self._bounds, self._source.place, begin, end, is_urgent=is_urgent)
            is_urgent = False
            while changes:
                await self._wait_for_room()
                async with self._proposing:
                    count = await self._propose_first(changes)
                del changes[:count]

    async def _propose_first(self, changes: list[Fed]) -> int:
        """Propose as many changes as fit, skipping those of deferred keys. Returns how many the offset has passed."""
        if row_after(changes[0].place) <= row_after(self._source.place):
            raise OFFSET_ADVANCED.fresh()
        deferred = {key.order for key in self._source.deferred}
        room = max(min(self._room(), self._batch_size()), 1)

        batch: list[Fed] = []
        passed = 0
        for change in changes:
            if change.order not in deferred:
                if len(batch) == room:
                    break
                batch.append(change)
            passed += 1
        await self._propose(changes[passed - 1].place, batch)
        return passed

    async def _read_batch(
        self, bounds: Bounds, after: Place, begin: bytes, end: bytes, *, is_urgent: bool = False
    ) -> tuple[list[Fed], bytes]:
        """Read one batch of events. Return the wanted changes, without values, and the row to continue at."""
        async with self._shared.reads:
            if not is_urgent:
                await asyncio.sleep(0)  # yield, so that the subscriptions do not all read in one turn of the loop
            if after.revision:  # retention may have moved the offset, and pruned the revisions before it
                begin = max(begin, row_after(after))
            async with aclosing(events_of(self._server.store, *bounds, begin, end)) as batches:
                async for events in batches:
                    last_row, _ = events[-1]
                    return self._select(events), last_row + b"\0"
        return [], end

    def _select(self, events: list[StoredEvent]) -> list[Fed]:
        """Return the changes that the subscription wants among these events."""
        pattern = pattern_of(self._source)
        kind = self._source.kind
        keyed = [(row, event_key(event)) for row, event in events if is_of_kind(kind, event)]
        # The messages of a topic share few keys, so each key is matched and encoded once.
        keys = {key for _, key in keyed}
        encoded = {key: _encode_change(self._queue, key) for key in keys if is_wanted(pattern, key)}
        return [_change_at(encoded[key], row) for row, key in keyed if key in encoded]

    async def _propose(
        self, place: Place, changes: Sequence[Fed] = (), deferred: Sequence[DeferredKey] | None = None
    ) -> None:
        """Propose changes and the group's new offset. After a KvError, the proposal may still be applied.

        `deferred` replaces the list of deferred keys. None leaves the list as it is.
        """
        source = self._source
        self._check_unchanged()
        feed = TasksFeed(
            queue=self._queue,
            id=source.id,
            after=source.place,
            place=max(place, source.place, key=row_after),  # retention may have moved the offset further
            changes=changes,
            deferrals=source.deferrals,
            deferred=None if deferred is None else DeferredKeys(keys=deferred),
        )
        await self._server.propose_one(Op.TASK, TaskCommand(feed=feed).SerializeToString())

        _, gaps, _ = self._expected_version
        deferrals = feed.deferrals if deferred is None else feed.deferrals + 1
        self._expected_version = feed.id, gaps, deferrals

    def _check_unchanged(self) -> None:
        """Raise KvError if a seek, a gap or an earlier dispatcher's late proposal has changed the subscription."""
        if self._expected_version != (self._source.id, self._source.gaps, self._source.deferrals):
            raise OFFSET_ADVANCED.fresh()

    # The window

    def _room(self) -> int:
        """Return how many more changes the queue can take."""
        if self._is_held_back():
            return 0
        # The messages of deferred keys do not count. In a grown window, neither do those that are blocked.
        exempt = sum(self._deferred_counts.values())
        if self._overflow:
            exempt = max(exempt, min(self._overflow, self._blocked_count()))
        return WINDOW + min(exempt, DEFERRED_MAX * WINDOW) - fed(self._ledger, self._queue)

    def _is_store_nearly_full(self) -> bool:
        """Whether the store is too full for a batch of the largest size."""
        return self._server.reserve.is_crowded(FED_MAX * (TASK_BYTES + KEY_BYTES_MAX))

    def _batch_size(self) -> int:
        return min(CROWDED_FED_MAX, FED_MAX) if self._is_store_nearly_full() else FED_MAX

    def _is_held_back(self) -> bool:
        """Whether messages stay in their topic. A nearly full store queues only what consumers are about to take."""
        if self._is_store_nearly_full() and not self._needs_messages():
            return True
        return self._is_stopped_by_quota()

    def _needs_messages(self) -> bool:
        """Whether the group has consumers, no message is ready for them, and few are blocked or delayed."""
        queue = self._ledger.queues.get(self._queue)
        if queue is None or not queue.worker_count or queue.row.waiting:
            return False
        deferred = min(sum(self._deferred_counts.values()), queue.row.behind)  # a stuck key must not stop the others
        return queue.row.behind + queue.row.delayed - deferred < CROWDED_WINDOW

    def _is_stopped_by_quota(self) -> bool:
        """Whether a quota keeps messages in their topic, for too many dead letters, or for lack of consumers.

        This also logs a warning each time that the dead letters begin to exceed the quota.
        """
        store = self._server.store
        queue = self._ledger.queues.get(self._queue)
        if not store.quotas.prefixes or queue is None or store.feature_level < schema.LEVEL_TASK_INDEX:
            return False
        limits = limits_of(QuotaChanges(store.quotas), self._queue)
        if limits and not queue.worker_count:
            return True

        was_over = self._is_over_quota
        self._is_over_quota = first_exceeded_quota(self._ledger, limits) is not None
        if self._is_over_quota and not was_over:
            log.warning(
                "dispatch waits because dead letters exceed their quota; retry or delete them, or raise the quota",
                subscription=self._source.name,
            )
        return self._is_over_quota

    def _blocked_count(self) -> int:
        """Return how many queued messages wait for an earlier message with the same key."""
        queue = self._ledger.queues.get(self._queue)
        return 0 if queue is None else queue.row.behind

    async def _wait_for_room(self) -> None:
        """If the window is full, wait until half of it is free, or until deferring keys or growing it makes room."""
        if self._room() > 0:
            return
        self._size_at_last_poll = 0  # no poll has seen this full window yet
        # A grown window shrinks again as its blocked messages finish.
        self._overflow = min(self._overflow, 2 * self._blocked_count())
        self._shared.full[self._queue] = self
        try:
            while self._room() < WINDOW // 2:
                self._wake.clear()
                await self._wake.wait()
                if self._room() < WINDOW // 2:  # woken by a stall rather than by room
                    await self._defer_busy_keys()
                    self._grow_if_stuck()
                    if self._room() > 0:
                        return
        finally:
            if self._shared.full.get(self._queue) is self:  # do not remove the entry of a newer dispatcher
                del self._shared.full[self._queue]

    def wake_if_room(self) -> None:
        if self._room() >= WINDOW // 2:
            self._wake.set()

    def wake_if_stalled(self) -> None:
        """Wake the dispatcher if consumers are nearly idle although the window has been full since the last poll."""
        queue = self._ledger.queues.get(self._queue)
        previous_size = self._size_at_last_poll
        self._size_at_last_poll = fed(self._ledger, self._queue)
        self._polls_to_skip = max(self._polls_to_skip - 1, 0)
        if queue is None or not queue.worker_count:
            return
        self.wake_if_room()  # a quota may have been raised, or freed by another subscription
        if not previous_size or self._polls_to_skip:
            return

        few_are_ready = queue.row.waiting < _busy_threshold()
        many_are_blocked = queue.row.behind >= _busy_threshold()
        if few_are_ready and many_are_blocked and not queue.row.paused:
            self._drained_per_poll = previous_size - self._size_at_last_poll
            self._wake.set()

    def _grow_if_stuck(self) -> None:
        """Enlarge the window, so that stuck keys that could not be deferred do not block other keys.

        The extra room doubles each time, so that few rounds are needed.
        """
        has_deferred_nothing = self._polls_to_skip > 0  # `_defer_busy_keys` resets the count if it defers a key
        is_stuck = has_deferred_nothing and self._drained_per_poll < _busy_threshold()
        if is_stuck and self._room() < WINDOW // 2:
            self._overflow = 2 * self._blocked_count()
            if self._room() > 0:
                self._polls_to_skip = 0

    # Deferred keys

    async def _defer_busy_keys(self) -> None:
        """Give each busy key its own offset, so that its messages do not fill the group's queue.

        A key is busy if it has more queued messages than the whole group finishes between two polls. Each deferred key
        costs an extra pass over the history. With this threshold, fast groups avoid that cost.
        """
        store = self._server.store
        self._polls_to_skip = CALM_POLLS
        if store.feature_level < schema.LEVEL_DELIVERY:
            return
        async with self._proposing:
            source = self._source
            messages = queued(store, source.name, store.budget())
            counts = Counter([message.order async for message in messages if message.order])
            deferred = {key.order for key in source.deferred}
            threshold = max(self._drained_per_poll, _busy_threshold())
            busy = [order for order, count in counts.most_common() if count >= threshold and order not in deferred]
            del busy[DEFERRED_MAX - len(deferred) :]  # keep the busiest keys that still fit

            if busy:
                added = [DeferredKey(order=order, place=source.place) for order in busy]
                await self._propose(source.place, deferred=[*source.deferred, *added])
                self._polls_to_skip = 0
            self._deferred_counts = {key.order: counts[key.order] for key in source.deferred}
        for order in busy:
            self._tasks.create_task(self._follow_key(order))

    async def _follow_key(self, order: bytes) -> None:
        """Dispatch the messages of a deferred key, a batch at a time, until it has caught up with the group."""
        source = self._source
        bounds = self._bounds
        while True:
            await self._wait_until_finished(order)
            while self._is_held_back():  # noqa: ASYNC110
                await asyncio.sleep(QUOTA_POLL_SECONDS)
            async with self._proposing:
                self._check_unchanged()
                key_offset = next(key.place for key in source.deferred if key.order == order)
            messages, searched_until = await self._find_of_key(order, bounds, key_offset)
            if messages:
                bounds = _narrowed(self._bounds, messages[0].key)

            async with self._proposing:
                # The group's offset may have advanced during the search, so search up to the new offset too. The lock
                # keeps the offset from moving again.
                if len(messages) < FED_MAX:
                    newer, _ = await self._find_of_key(order, bounds, searched_until)
                    messages += newer
                stays_deferred = len(messages) >= self._batch_size()
                del messages[self._batch_size() :]

                deferred = [key for key in source.deferred if key.order != order]
                if stays_deferred:
                    deferred.append(DeferredKey(order=order, place=messages[-1].place))
                await self._propose(source.place, messages, deferred)
                if not stays_deferred:
                    self._deferred_counts.pop(order, None)
                    return
                self._deferred_counts[order] = len(messages)
            self.wake_if_room()

    async def _wait_until_finished(self, order: bytes) -> None:
        """Wait until the queue has no message with this ordering key."""
        while (tail := self._ledger.last_in_line(order)) is not None:
            finished = self._shared.tails[tail] = asyncio.Event()
            try:
                await finished.wait()
            finally:
                if self._shared.tails.get(tail) is finished:
                    del self._shared.tails[tail]

    async def _find_of_key(self, order: bytes, bounds: Bounds, after: Place) -> tuple[list[Fed], Place]:
        """Return a deferred key's messages after `after`, and the group's current offset.

        The search stops at that offset, or once it has found FED_MAX messages.
        """
        group_offset = Place(revision=self._source.place.revision, sub=self._source.place.sub)
        messages: list[Fed] = []
        begin = row_after(after)
        end = row_after(group_offset)
        while begin < end and len(messages) < FED_MAX:
            changes, begin = await self._read_batch(bounds, after, begin, end)
            messages += [change for change in changes if change.order == order]
        return messages, group_offset


def fed(ledger: Ledger, queue: str) -> int:
    """Return how many changes are in the queue and have not finished."""
    state = ledger.queues.get(queue)
    if state is None:
        return 0
    return state.row.waiting + state.row.behind + state.row.delayed + state.running


def _busy_threshold() -> int:
    """Return the minimum number of queued messages at which a key can be deferred."""
    return max(WINDOW // DEFERRED_MAX, 2)


def _end_of(revision: int) -> Place:
    return Place(revision=revision, sub=END_OF_REVISION)


def _narrowed(bounds: Bounds, key: bytes) -> Bounds:
    """Narrow `bounds` to the keys with the same ordering key as `key`. If `key` may be truncated, keep `bounds`."""
    order = order_of(key)
    if len(key) == KEY_BYTES_MAX:
        return bounds
    # An ordering key that ends in a slash names an event stream, and is the prefix of all keys of that stream.
    end = schema.after(order) if order.endswith(b"/") else order + b"\0"
    low, high = bounds
    if high is not None:
        end = min(high, end)
    return max(low, order), end


def _encode_change(queue: str, key: bytes) -> bytes:
    """Encode the Fed message that describes a change of this key, without the change's offset."""
    return Fed(key=key[:KEY_BYTES_MAX], order=order_digest(queue, key)).SerializeToString()


def order_digest(queue: str, key: bytes) -> bytes:
    """Return the digest of the ordering key of `key` (the `order` field of its tasks), or b"" if there is none."""
    order = order_of(key)
    if not order:
        return b""
    return blake2b(b"%b\0%b" % (queue.encode(), order), digest_size=16).digest()


def _change_at(fed: bytes, row: bytes) -> Fed:
    """Decode the result of `_encode_change`, and give it the offset of an event's row."""
    change = Fed.FromString(fed)
    change.place.revision, change.place.sub = schema.split_event(row)
    return change
