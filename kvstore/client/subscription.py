"""Ordered subscriptions: all changes of a key range in revision order, with an offset that the cluster stores.

    async with client.subscribe("balances", "orders/", prefix=True) as orders:
        async for change in orders:
            await orders.done(change, [txn.put("balances/7", "12")])

`done` commits the offset and the subscriber's writes in one transaction, so those writes are applied exactly once even
if subscribers crash. A lock keeps one subscriber active at a time, and fences a subscriber that has lost it.

`Subscription` joins three parts. `Registration` stores the keys and options in the cluster. `Candidate` waits for a
*turn*, which is the time for which it holds the lock. A `Subscriber` delivers and commits the changes of one turn.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from functools import partial
from types import TracebackType
from typing import Self, final

from kvstore.client import txn
from kvstore.client.calls import Calls
from kvstore.client.commits import split_tasks
from kvstore.client.durations import Duration, InvalidOption, duration_ms
from kvstore.client.errors import MessagesPruned, NotFound, SessionExpired, Unavailable
from kvstore.client.kv import KeysAndLeases
from kvstore.client.tasks import TaskCalls
from kvstore.client.topics.failures import FAILED_TOO_LATE, error_text, failure_of
from kvstore.client.topics.gaps import PendingGap
from kvstore.client.topics.options import OnGap, check_on_gap
from kvstore.client.topics.ordered.candidate import Candidate
from kvstore.client.topics.ordered.loops import LoopGuard
from kvstore.client.topics.ordered.registration import DELETED, Registration
from kvstore.client.topics.ordered.stored_offset import NO_OFFSET
from kvstore.client.topics.ordered.subscriber import Subscriber
from kvstore.client.topics.ordered.turn import Turn
from kvstore.client.topics.session import SubscriptionSession
from kvstore.client.topics.spans import ConsumerSpans
from kvstore.client.types import Change, Message, key_range
from kvstore.common.queues.offsets import END_OF_REVISION
from kvstore.common.queues.topics import pattern_prefix
from kvstore.pb.rpc_pb2 import Compare
from kvstore.pb.tasks_pb2 import Task, TaskSetSubscriptionRequest


@final
class Subscription:
    """An ordered subscription, returned by `Client.subscribe`.

    Entering it waits until this subscriber is the active one. Iterate over it, in one thread or task at a time, to
    receive each `Change`. Iteration waits through outages. It raises `SessionExpired` if another subscriber has taken
    over, and `NotFound` if the subscription is deleted. After a seek, it continues at the new offset.

    A second thread or task that iterates gets a `RuntimeError`. A new loop starts at the first change that is not
    acknowledged. A subscriber whose lease has expired, and from which nobody has taken over, continues at the stored
    offset.

    `done` takes 127 operations, because the offset is the 128th. After a `done` has failed, `done`, `ack` and `failed`
    of a later change raise `RuntimeError`, until you call `done` again, `failed` to retry the change, or `ack` to skip
    it.

    Unlike a consumer group, a subscriber of a topic also receives the deletions that users make of the topic's keys,
    which `Message.of` refuses. It skips those that a nearly full store makes, which have the request id
    "kvstore/reclaim" in the history. Watches, `follow` and subscriptions to keys see them. A snapshot file does not
    record who deleted a key, so a subscriber receives all deletions that were restored from one.
    """

    def __init__(
        self,
        client: KeysAndLeases,
        calls: Calls,
        task_calls: TaskCalls,
        name: str,
        request: TaskSetSubscriptionRequest,
        ttl: int,
        on_gap: OnGap | None,
        *,
        has_source: bool,
    ) -> None:
        check_on_gap(on_gap)
        # The cluster resolves a topic to a key range only for registered subscriptions, so resolve it here.
        if request.subscription.pattern:
            request.subscription.key, request.subscription.range_end = _topic_range(request.subscription.pattern)

        self._calls = calls
        self._tasks = task_calls
        self._on_gap = on_gap
        self._registration = Registration(calls, name, request, has_source=has_source)
        self._candidate = Candidate(client, task_calls, self._registration, ttl)
        self._iteration_guard = LoopGuard()
        self._spans = ConsumerSpans("messaging.destination.subscription.name", name)
        self._subscriber_or_none: Subscriber | None = None  # None until the first turn

    @property
    def _subscriber(self) -> Subscriber:
        if self._subscriber_or_none is None:
            raise RuntimeError("the subscription has not been entered")
        return self._subscriber_or_none

    @property
    def _session(self) -> SubscriptionSession:
        return self._candidate.session

    async def __aenter__(self) -> Self:
        if self._candidate.is_entered:
            raise RuntimeError("the subscription has been entered already; call `subscribe` again for a standby")
        await self._registration.register()
        await self._candidate.enter()
        try:
            await self._take_turn()
        except BaseException:
            await self._leave(failure="")
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Commit pending acknowledgements. An exception counts as a failure of the change that was being handled."""
        self._spans.close(error)
        await self._leave(failure_of(error))

        # Raise the error of a background commit. A takeover or an outage is not raised, because the uncommitted changes
        # are simply delivered again.
        background_error = self._subscriber.turn.error
        if error is not None or background_error is None:
            return
        if not isinstance(background_error, SessionExpired | Unavailable):
            raise background_error

    async def _leave(self, failure: str) -> None:
        """Release the lock and the lease. Unless `failure` is empty, the change being handled fails with that text."""
        self._candidate.withdraw()
        try:
            if self._subscriber_or_none is not None:
                await self._subscriber_or_none.close(failure)
        finally:
            await self._session.close()

    async def _take_turn(self) -> None:
        """Wait for the lock, and then read the subscription, which may have changed meanwhile."""
        earlier = self._subscriber_or_none
        turn = await self._candidate.wait_for_turn()

        stored = await self._session.retry(self._registration.read)
        if stored is None and earlier is not None:
            _check_not_deleted(earlier.turn, turn)
        request = self._registration.effective_request(stored)

        if request.only_new and turn.committed_offset == NO_OFFSET:
            await turn.advance((turn.start_revision, END_OF_REVISION))  # skip all existing changes
        self._subscriber_or_none = Subscriber(self._calls, self._tasks, turn, request, earlier)
        await self._subscriber.open()

    @property
    def is_caught_up(self) -> bool:
        """Whether the changes that existed when iteration began have been delivered."""
        return self._subscriber_or_none is not None and self._subscriber_or_none.delivery.is_caught_up

    def __aiter__(self) -> AsyncIterator[Change]:
        """Yield the changes after the offset. Raises `RuntimeError` while another task is iterating."""
        traced_changes = self._spans.around_async(self._changes())
        return self._iteration_guard.admit(traced_changes, asyncio.current_task())

    async def _changes(self) -> AsyncIterator[Change]:
        await self._restart()
        while True:
            item = self._next_ready() or await self._next()  # wait only if no change is ready
            if item is None:
                return
            if isinstance(item, PendingGap):  # unread changes have been pruned
                await item.report()
            else:
                yield item

    # The steps of an iteration, which SyncSubscription also uses.

    async def _restart(self) -> None:
        await self._subscriber.delivery.restart()

    def _next_ready(self) -> Change | None:
        return None if self._subscriber_or_none is None else self._subscriber_or_none.delivery.next_ready()

    async def _next(self) -> Change | PendingGap | None:
        """Wait for the next change or gap. Returns None once any thread or task has left the `async with` block."""
        while True:
            item = await self._subscriber.delivery.next()
            if not self._candidate.is_entered:
                return None
            if isinstance(item, MessagesPruned):
                skip_gap = partial(self._subscriber.delivery.skip_gap, item)
                return PendingGap(item, self._on_gap, mark_seen=skip_gap)
            if item is not None:
                return item
            await self._take_next_turn()

    async def _take_next_turn(self) -> None:
        """Wait for the lock again, after this subscriber has lost or released it."""
        self._raise_background_error()
        await self._subscriber.close()
        await self._subscriber.turn.prepare_next_turn()  # raises if another subscriber has taken over
        await self._take_turn()

    def _raise_background_error(self) -> None:
        if self._subscriber.turn.error is not None:
            raise self._subscriber.turn.error

    async def done(
        self,
        change: Change | Message,
        operations: Sequence[txn.Operation] = (),
        compares: Sequence[Compare] = (),
        tasks: Sequence[Task] = (),
    ) -> bool:
        """Advance the offset past a change, atomically with `operations` and `tasks`.

        compares: additional conditions for the transaction.

        Returns False and commits nothing if a condition is false, or if a seek, a restore, `run_timeout` or an expired
        lease has withdrawn the change. Use `has` to tell these cases apart.
        Raises `SessionExpired` if another subscriber has taken over.

        Repeating the call for the latest change returns True, or raises `ValueError` if it has other operations or
        tasks. For an earlier change, passing any raises `ValueError`.
        """
        writes, tasks = split_tasks(operations, tasks)
        return await self._subscriber.done(self._subscriber.validated_change(change), writes, compares, tasks)

    async def ack(self, change: Change | Message) -> None:
        """Advance the offset past a change without waiting for the cluster. Commits are batched.

        If this subscriber crashes before the commit, the next one receives the change again. If the cluster refuses the
        commit, the next `ack`, the next iteration or the end of the block raises the error.
        """
        subscriber = self._subscriber_or_none
        if subscriber is not None and subscriber.try_ack(change):
            return  # the common case: the change has just been delivered

        self._raise_background_error()
        await self._subscriber.ack(self._subscriber.validated_change(change))

    def has(self, change: Change | Message) -> bool:
        """Return whether `done` can still commit the change, as far as this subscriber knows."""
        return self._subscriber.awaits_commit(self._subscriber.validated_change(change))

    async def failed(
        self,
        change: Change | Message,
        error: str | BaseException,
        *,
        final: bool = False,
        delay: Duration | None = None,
    ) -> None:
        """Report a failure. The change is delivered again after a backoff, before any later one.

        error: the reason, as text or an exception, which is shown with the dead letter.
        final: dead-letter the change now. Otherwise that happens only if the subscription has `retries`.
        delay: the time until the next attempt, instead of the backoff.
        """
        wait = None if delay is None else duration_ms("delay", delay) / 1000
        delivered = self._subscriber.validated_change(change)
        if self._subscriber.is_acknowledged(delivered):
            raise ValueError(FAILED_TOO_LATE)
        self._spans.failed(delivered, error)
        await self._subscriber.failed(delivered, error_text(error), is_final=final, delay=wait)


def _topic_range(pattern: str) -> tuple[bytes, bytes]:
    try:
        return key_range(pattern_prefix(pattern), range_end=None, prefix=True, from_key=False)
    except ValueError as error:
        raise InvalidOption(str(error)) from None


def _check_not_deleted(previous_turn: Turn, turn: Turn) -> None:
    """Raise if the offset has vanished, which is the only sign that an unregistered subscription was deleted."""
    if previous_turn.committed_offset != NO_OFFSET and turn.committed_offset == NO_OFFSET:
        raise NotFound(DELETED)
