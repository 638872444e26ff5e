"""Measures how far each subscription lags, for the list of subscriptions and for the metrics.

Counting unread changes means reading the history. A measurement therefore has a time limit, and the next measurement
continues where the previous one stopped. A count that is unfinished is marked as a lower bound.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Final, final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.common.topics import UNREAD_MAX
from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.history.log import events_of
from kvstore.mvcc.history.records import Records
from kvstore.mvcc.reads.search import StoredEvent
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.server.server import KvServer
from kvstore.services.tasks.service import queue_info
from kvstore.services.topics import dispatch
from kvstore.state.topics.gaps import resume_revision, row_after
from kvstore.state.topics.offsets import offset_of, subscribers, unregistered
from kvstore.state.topics.selection import is_of_kind, is_reclaimed, is_wanted, pattern_of

MEASURE_SECONDS: Final = 1.0
STRIDE: Final = 50_000  # revisions that are searched between two checks of the deadline
CONSUMER_LENGTH_MAX: Final = 128


@dataclass(slots=True)
class _Count:
    of: tuple[object, object, bytes, bytes]  # the id, deferrals and offsets; if they change, counting restarts
    next_row: bytes
    unread: int = 0
    time: float = 0.0  # when the count was last continued


@final
class LagMeter:
    def __init__(self, server: KvServer) -> None:
        self._server = server
        self._counts: dict[str, _Count] = {}  # by the name of the subscription
        self._measuring = asyncio.Lock()

    async def measure(self, is_listed: Callable[[str], bool] = bool, limit: int | None = None) -> list[Subscription]:
        """Return the subscriptions of both kinds in order of their names, with their offset, backlog and consumers."""
        store = self._server.store
        ledger = self._server.tasks.ledger
        sources = {one.name: one for one in await unregistered(store, ledger)}
        sources.update({one.name: one for one in ledger.sources.values()})
        self._counts = {name: count for name, count in self._counts.items() if name in sources}
        found: list[Subscription] = []
        lagging: list[Subscription] = []
        budget = store.budget()
        for name in sorted(filter(is_listed, sources))[:limit]:
            subscription = self._copy(sources[name])
            found.append(subscription)
            if subscription.is_ordered:
                await self._add_subscribers(subscription)
            if self._may_have_unread(subscription):
                lagging.append(subscription)
            await budget.pause_if_spent()
        async with self._measuring:
            await self._add_unread(lagging)
        return found

    def _copy(self, source: Subscription) -> Subscription:
        one = Subscription()
        ledger = self._server.tasks.ledger
        queue = SUBSCRIPTION_QUEUE + source.name
        one.CopyFrom(source)
        one.place.CopyFrom(offset_of(self._server.store, source))
        if queue in ledger.queues:
            one.queue.CopyFrom(queue_info(ledger, queue))
        return one

    async def _add_subscribers(self, one: Subscription) -> None:
        locks = await subscribers(self._server.store, one.name)
        one.queue.workers = len(locks)
        if locks:
            text = locks[0].value.decode(errors="replace")[:CONSUMER_LENGTH_MAX]
            one.active_consumer = text or f"lease {locks[0].lease:x}"

    def _may_have_unread(self, one: Subscription) -> bool:
        """Whether the subscription may have unread changes in the history.

        A consumer group with a short queue has none, since all its messages have been dispatched to that queue.
        """
        if one.is_ordered:
            return bool(one.key)
        queued = dispatch.fed(self._server.tasks.ledger, SUBSCRIPTION_QUEUE + one.name)
        return queued > dispatch.WINDOW // 2 or bool(one.deferred)

    async def _add_unread(self, found: Sequence[Subscription]) -> None:
        now = asyncio.get_running_loop().time
        deadline = now() + MEASURE_SECONDS
        budget = self._server.store.budget()
        for one in sorted(found, key=lambda one: self._counts[one.name].time if one.name in self._counts else 0):
            one.has_more_unread = True
            if now() < deadline:
                with suppress(KvError):  # the history was pruned meanwhile, so the next measurement starts again
                    one.has_more_unread = not await self._count(one, deadline)
            if count := self._counts.get(one.name):
                one.unread = min(count.unread, UNREAD_MAX)
            await budget.pause_if_spent()

    async def _count(self, source: Subscription, deadline: float) -> bool:
        """Continue the count, and return whether it is finished."""
        store = self._server.store
        now = asyncio.get_running_loop().time
        bounds = range_bounds(source.key, source.range_end)
        head = row_after(source.place)
        deferred = {key.order: row_after(key.place) for key in source.deferred}
        start = min([max(head, schema.event_from(resume_revision(source, source.place))), *deferred.values()])
        first = max(start, schema.event_from(max(store.horizon.highest(*bounds), 1)))
        count = self._counts.get(source.name)
        of = (source.id, source.deferrals, head, first)
        if count is None or count.of != of:
            count = self._counts[source.name] = _Count(of, first)
        count.time, end = now(), schema.event_from(store.current_revision + 1)
        while count.next_row < end and count.unread < UNREAD_MAX and now() < deadline:
            # A stride begins at an event, because a restore may have skipped any number of revisions.
            [following] = store.scan(count.next_row, end).keys(1) or [end + bytes(4)]
            stop = min(end, schema.event_from(schema.split_event(following)[0] + STRIDE))
            async with aclosing(events_of(store, *bounds, count.next_row, stop)) as lists:
                async for events in lists:
                    count.unread += _unread_among(events, Records(store), source, head, deferred)
                    count.next_row = events[-1][0] + b"\0"
                    if count.unread >= UNREAD_MAX or now() >= deadline:
                        return False
            count.next_row = stop
        return count.next_row >= end and count.unread <= UNREAD_MAX


def _unread_among(
    events: list[StoredEvent], records: Records, source: Subscription, head: bytes, deferred: dict[bytes, bytes]
) -> int:
    """Count the events that the subscription wants and has not read.

    Events are unread from the row `head` on. For a deferred key, the row in `deferred` replaces `head`.
    """
    pattern = pattern_of(source)
    queue = SUBSCRIPTION_QUEUE + source.name
    if pattern is not None:
        events = [one for one in events if not is_reclaimed(records, *one)]
    keyed = [(row, event_key(event)) for row, event in events if is_of_kind(source.kind, event)]
    firsts = {
        key: deferred.get(dispatch.order_digest(queue, key), head) if deferred else head
        for key in {key for _, key in keyed}
        if is_wanted(pattern, key)
    }
    return sum([key in firsts and row >= firsts[key] for row, key in keyed])
