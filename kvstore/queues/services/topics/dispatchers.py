"""Starts, restarts and stops the dispatcher of each consumer group (dispatch.py)."""

import asyncio
from typing import Final, final

import structlog

from kvstore.errors import KvError
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.services.topics.dispatch import Dispatcher, DispatcherRegistry
from kvstore.queues.space.subscription_catch_up import SubscriptionCatchUp
from kvstore.queues.state.tasks.tasks import TaskEvents, Tasks
from kvstore.queues.state.topics.gaps import row_after
from kvstore.store.background import Background
from kvstore.store.periodic import seconds_to_beat
from kvstore.store.replica import Replica
from kvstore.store.space.quota import Quota

log = structlog.get_logger(__name__)

POLL_SECONDS: Final = 0.25  # how often to check for a change of leadership, and for stalled dispatchers
RETRY_SECONDS: Final = 0.2
RETRY_SECONDS_MAX: Final = 10.0  # the backoff's limit, for lasting failures such as an alarm


@final
class Dispatchers:
    """Runs a dispatcher for each consumer group while this member leads, and wakes those that wait."""

    def __init__(
        self, replica: Replica, tasks: Tasks, quota: Quota, catch_up: SubscriptionCatchUp, background: Background
    ) -> None:
        self._replica = replica
        self._tasks = tasks
        self._catch_up = catch_up
        self._registry = DispatcherRegistry(replica, tasks, quota)
        self._leads = False  # whether this member was the leader at the last `_start_and_stop`
        # By queue: the subscription's id and the asyncio task of its dispatcher.
        self._dispatchers: dict[str, tuple[int, asyncio.Task[None]]] = {}
        self._background = background
        tasks.on_events.append(self._on_events)

    async def run(self) -> None:
        while True:
            self._start_and_stop()
            for dispatcher in self._registry.waiting_for_room.values():
                dispatcher.wake_if_room_or_stalled()
            await asyncio.sleep(seconds_to_beat(POLL_SECONDS))

    def _start_and_stop(self) -> None:
        """Start and stop dispatchers, if this member has begun or ceased to lead, or subscriptions have changed."""
        ledger = self._tasks.ledger
        leads = self._replica.leads
        changed = ledger.changed_subscriptions
        ledger.changed_subscriptions = set()
        if leads != self._leads:
            self._leads = leads
            changed = {*ledger.subscriptions, *self._dispatchers}
        for queue in sorted(changed):
            subscription = ledger.subscriptions.get(queue)
            # An ordered subscriber reads the history itself.
            if leads and subscription is not None and not subscription.is_ordered:
                self._start(queue, subscription.id)
            else:
                self._stop(queue)
        self._registry.dispatcher_count = len(self._dispatchers)

    def _start(self, queue: str, subscription_id: int) -> None:
        """Start a dispatcher, unless one is running for this version of the subscription."""
        if queue in self._dispatchers:
            running_id, _ = self._dispatchers[queue]
            if running_id == subscription_id:
                return
            self._stop(queue)
        self._dispatchers[queue] = (subscription_id, self._background.start(self._dispatch(queue, subscription_id)))

    def _stop(self, queue: str) -> None:
        if queue in self._dispatchers:
            _, task = self._dispatchers.pop(queue)
            task.cancel()

    def _on_events(self, events: TaskEvents) -> None:
        if self._dispatchers or self._tasks.ledger.subscriptions:
            self._start_and_stop()
        # Wake the dispatchers whose full queues have changed, and those that wait for a certain message to finish.
        if self._registry.waiting_for_room:
            for queue in events.queues:
                if queue in self._registry.waiting_for_room:
                    self._registry.waiting_for_room[queue].wake_if_room()
        if self._registry.awaited_messages:
            for message_id in self._registry.awaited_messages.keys() & events.ended:
                self._registry.awaited_messages[message_id].set()

    async def _dispatch(self, queue: str, subscription_id: int) -> None:
        """Dispatch while the subscription exists. After a failure, start again from the offsets in the state."""
        retry_seconds = RETRY_SECONDS
        while True:
            subscription = self._tasks.ledger.subscriptions.get(queue)
            # A subscription gets a new id with each change, and `_start_and_stop` then starts another dispatcher.
            if subscription is None or subscription.id != subscription_id:
                return

            progress_before = _progress(subscription)
            try:
                # If the history has been pruned beyond the offset, move the offset first.
                if self._catch_up.is_behind(subscription):
                    await self._catch_up.catch_up(queue)
                await Dispatcher(self._registry, queue, subscription).run()
            except* KvError as errors:
                reason = str(errors.exceptions[0])
                log.info("restarting the dispatcher of a subscription", subscription=queue, reason=reason)
            except* Exception:  # this task has no caller that would log the error
                log.exception("could not dispatch the changes of a subscription", subscription=queue)

            has_advanced = _progress(subscription) != progress_before
            retry_seconds = RETRY_SECONDS if has_advanced else min(2 * retry_seconds, RETRY_SECONDS_MAX)
            await asyncio.sleep(retry_seconds)


def _progress(subscription: Subscription) -> tuple[bytes, int]:
    """Return a value that changes whenever the group's offset, or that of one of its deferred keys, advances."""
    return row_after(subscription.place), subscription.deferrals
