"""Measures how far each subscription lags, for the list of subscriptions and for the metrics.

Counting unread changes means reading the history. A measurement therefore has a time limit, and the next measurement
continues where the previous one stopped. A count that is unfinished is marked as a lower bound.

There are two kinds of subscription. An ordered subscriber reads the history itself. A consumer group gets its messages
through a queue, and may have *deferred* keys: slow keys, each with an offset of its own that lags behind the group's.

A *row* is the key under which the history stores an event. Rows sort in the order of the changes.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Final, NamedTuple, final

from kvstore.common.queues.topics import UNREAD_MAX
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import KvError
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.services.tasks.service import queue_info
from kvstore.queues.services.topics import dispatch
from kvstore.queues.services.topics.read_position import ReadPosition
from kvstore.queues.services.topics.window import queue_length
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.topics.gaps import has_open_gap
from kvstore.queues.state.topics.offsets import offset_of, subscribers, unregistered
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.history.log import events_of

MEASURE_SECONDS: Final = 1.0
STRIDE: Final = 50_000  # revisions that are searched between two checks of the deadline
CONSUMER_LENGTH_MAX: Final = 128


class _CountStart(NamedTuple):
    """The state in which a count began. If any of these fields changes, the count must start again."""

    subscription_id: int  # changes with the definition, and with a seek
    deferrals: int  # changes with the offsets of the deferred keys
    offset_row: bytes
    first_row: bytes


@dataclass(slots=True)
class _Count:
    """How far the unread changes of one subscription have been counted."""

    start: _CountStart
    next_row: bytes
    unread: int = 0
    continued_at: float = 0.0

    def must_stop(self, deadline: float) -> bool:
        return self.unread >= UNREAD_MAX or _loop_time() >= deadline


def _loop_time() -> float:
    return asyncio.get_running_loop().time()


@final
class LagMeter:
    def __init__(self, replica: Replica, tasks: Tasks) -> None:
        self._replica = replica
        self._tasks = tasks
        self._counts: dict[str, _Count] = {}  # by the name of the subscription
        self._measuring = asyncio.Lock()

    async def measure(
        self, is_listed: Callable[[str], bool] = lambda name: name != "", limit: int | None = None
    ) -> list[Subscription]:
        """Return the subscriptions of both kinds in order of their names, with their offset, backlog and consumers.

        `is_listed` filters the names. The default accepts every name that is not empty.
        """
        store = self._replica.store
        ledger = self._tasks.ledger
        # Release 0.1 has stored only the offset of an ordered subscription, without its definition.
        stored_by_name = {stored.name: stored for stored in await unregistered(store, ledger)}
        stored_by_name.update({stored.name: stored for stored in ledger.subscriptions.values()})
        self._counts = {name: count for name, count in self._counts.items() if name in stored_by_name}

        subscriptions: list[Subscription] = []
        lagging: list[Subscription] = []
        budget = store.budget()
        for name in sorted(filter(is_listed, stored_by_name))[:limit]:
            subscription = self._copy_with_state(stored_by_name[name])
            subscriptions.append(subscription)
            if subscription.is_ordered:
                await self._fill_in_subscribers(subscription)
            if self._may_have_unread(subscription):
                lagging.append(subscription)
            await budget.pause_if_spent()

        async with self._measuring:
            await self._fill_in_unread(lagging)
        return subscriptions

    def _copy_with_state(self, stored: Subscription) -> Subscription:
        subscription = Subscription()
        ledger = self._tasks.ledger
        queue = SUBSCRIPTION_QUEUE + stored.name
        subscription.CopyFrom(stored)
        subscription.place.CopyFrom(offset_of(self._replica.store, stored))
        if stored.is_ordered and has_open_gap(stored, subscription.place):
            subscription.missed_revision = stored.gap.last_revision + 1
        if queue in ledger.queues:
            subscription.queue.CopyFrom(queue_info(ledger, queue))
        return subscription

    async def _fill_in_subscribers(self, subscription: Subscription) -> None:
        locks = await subscribers(self._replica.store, subscription.name)
        subscription.queue.workers = len(locks)
        if locks:  # the first lock is that of the active subscriber
            text = locks[0].value.decode(errors="replace")[:CONSUMER_LENGTH_MAX]
            subscription.active_consumer = text or f"lease {locks[0].lease:x}"

    def _may_have_unread(self, subscription: Subscription) -> bool:
        """Whether the subscription may have unread changes in the history.

        A consumer group with a short queue has none, since all its messages have been dispatched to that queue.
        """
        if subscription.is_ordered:
            return bool(subscription.key)  # without a definition, its keys are unknown
        queued = queue_length(self._tasks.ledger, SUBSCRIPTION_QUEUE + subscription.name)
        refill_threshold = dispatch.WINDOW // 2
        return queued > refill_threshold or bool(subscription.deferred)

    async def _fill_in_unread(self, subscriptions: Sequence[Subscription]) -> None:
        """Count unread changes until the time is up, beginning with the counts that have waited longest."""
        deadline = _loop_time() + MEASURE_SECONDS
        budget = self._replica.store.budget()
        for subscription in sorted(subscriptions, key=self._last_counted):
            subscription.has_more_unread = True  # unless the count finishes below
            if _loop_time() < deadline:
                with suppress(KvError):  # the history was pruned meanwhile, so the next measurement starts again
                    is_exact = await self._continue_count(subscription, deadline)
                    subscription.has_more_unread = not is_exact
            if count := self._counts.get(subscription.name):
                subscription.unread = min(count.unread, UNREAD_MAX)
            await budget.pause_if_spent()

    def _last_counted(self, subscription: Subscription) -> float:
        count = self._counts.get(subscription.name)
        return 0 if count is None else count.continued_at

    async def _continue_count(self, subscription: Subscription, deadline: float) -> bool:
        """Continue the count, and return whether its result is exact."""
        position = ReadPosition(self._replica.store, subscription)
        count = self._resume_count(subscription, position)
        count.continued_at = _loop_time()

        end = schema.event_from(self._replica.store.current_revision + 1)
        while count.next_row < end:
            if count.must_stop(deadline):
                return False
            stride_end = self._end_of_stride(count.next_row, end)
            if not await self._count_stride(count, position, stride_end, deadline):
                return False
        return count.unread <= UNREAD_MAX  # a higher count is reported as UNREAD_MAX

    async def _count_stride(self, count: _Count, position: ReadPosition, end: bytes, deadline: float) -> bool:
        """Advance the count to the row `end`. Returns False if it had to stop."""
        async with aclosing(events_of(self._replica.store, *position.key_range, count.next_row, end)) as batches:
            async for events in batches:
                count.unread += position.count_unread(events)
                last_row, _ = events[-1]
                count.next_row = last_row + b"\0"
                if count.must_stop(deadline):
                    return False
        count.next_row = end
        return True

    def _resume_count(self, subscription: Subscription, position: ReadPosition) -> _Count:
        """Return the subscription's previous count if it is still valid, or else a new one."""
        first_row = position.first_unread_row()
        start = _CountStart(subscription.id, subscription.deferrals, position.offset_row, first_row)
        count = self._counts.get(subscription.name)
        if count is None or count.start != start:
            count = _Count(start, next_row=first_row)
            self._counts[subscription.name] = count
        return count

    def _end_of_stride(self, start: bytes, end: bytes) -> bytes:
        # A stride begins at an event, because a restore may have skipped any number of revisions.
        rows = self._replica.store.scan(start, end).keys(1)
        if not rows:
            return end
        revision, _ = schema.split_event(rows[0])
        return min(end, schema.event_from(revision + STRIDE))
