"""The active subscriber of an ordered subscription, which records the outcome of each change that it delivers.

    done      commits the change together with the program's writes, and waits
    ack       commits the change in the background
    failed    delivers the change again, or dead-letters it

Committing a change moves the subscription's offset past it, and so past all earlier changes. The exception is a dead
letter that a user has retried (`Redelivery`), which is acknowledged as a task and never moves the offset.

The program may hold a change that is *withdrawn*: it was dead-lettered, or is due to be delivered again after a
failure. A change can be committed (`may_commit`) while it is not withdrawn and this subscriber holds the lock.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, final

from kvstore.client import txn
from kvstore.client.calls import Calls
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import ClientError, Unimplemented
from kvstore.client.tasks import TaskCalls
from kvstore.client.topics.ordered.delivery import Delivery
from kvstore.client.topics.ordered.position import Position, offset_of
from kvstore.client.topics.ordered.redelivery import Redelivery
from kvstore.client.topics.ordered.turn import Turn
from kvstore.client.types import Change, Message
from kvstore.common.key_ranges import contains, range_bounds
from kvstore.pb.rpc_pb2 import Compare
from kvstore.pb.tasks_pb2 import Task, TaskSetSubscriptionRequest

UNREGISTERED: Final = (
    "dead letters need a registered subscription: use kvstore, and a name of at most 107 bytes of "
    "printable text that no consumer group has"
)


@final
class Subscriber:
    """A subscriber during one `Turn`, which is the time for which it holds the subscription's lock.

    The program's loop takes each change from `delivery`, and reports its outcome here.
    """

    def __init__(
        self,
        calls: Calls,
        tasks: TaskCalls,
        turn: Turn,
        request: TaskSetSubscriptionRequest,
        earlier: Subscriber | None,
    ) -> None:
        """Start watching the lock, and receiving retried dead letters.

        request: holds the stored subscription, whose ID is 0 if the cluster has not registered it.
        earlier: the subscriber of the previous turn, whose changes the program may still hold.
        """
        self.turn = turn
        self._calls = calls
        self._subscription = request.subscription
        self._is_registered = self._subscription.id != 0
        self._position: Position = Position(turn.committed_offset, None if earlier is None else earlier._position)
        self._redelivery = Redelivery(turn, tasks, self._subscription.name)
        self._done_mutex = asyncio.Lock()  # a later commit must know whether the `done` before it has failed

        lock_watch = asyncio.create_task(turn.watch_lock())  # completes when the lock is lost
        self._background = [lock_watch]
        if self._is_registered:
            self._background.append(asyncio.create_task(self._redelivery.watch()))

        self.delivery = Delivery(calls, turn, request, self._position, self._redelivery, lock_watch=lock_watch)
        turn.session.run_timeout = self.delivery.run_timer.seconds
        turn.is_paused = self._subscription.queue.paused

    async def open(self) -> None:
        await self.delivery.attempts.open()

    async def close(self, error: str = "") -> None:
        """Commit the acknowledgements and release the lock. If `error` is set, the change being handled fails."""
        self.delivery.run_timer.stop()
        try:
            # Ignore a failed commit: the next subscriber receives the uncommitted changes again.
            with suppress(TimeoutError, ClientError):
                async with asyncio.timeout(self._calls.timeout):
                    await self._hand_over(error)
        finally:
            self.turn.end()
            for task in self._background:
                task.cancel()
            await asyncio.wait(self._background)
            await self.delivery.close()

    async def _hand_over(self, error: str) -> None:
        """Store what the next subscriber must know, and release the lock."""
        recording_run_timeout = self.delivery.run_timer.handler_task
        if recording_run_timeout is not None:
            await recording_run_timeout
        await self.turn.acks.flush()
        change = self.delivery.current_change
        # A change that cannot be committed because of an earlier one is not to blame.
        if error and change is not None and not self.delivery.failed_commits.precede(offset_of(change)):
            await self.failed(change, error, is_final=False)
        await self._redelivery.release()
        await self.delivery.attempts.close()
        await self.turn.release_lock()

    # Acknowledging and failing

    def validated_change(self, item: Change | Message) -> Change:
        """Return the `Change` that the handler passed in, unwrapping a `Message` if necessary.

        Raises `InvalidOption` for a change of another subscription, because committing it would skip unread changes.
        """
        change = item.change if isinstance(item, Message) else item
        if not isinstance(change, Change):
            raise InvalidOption(f"expected a change that the subscription has delivered, not {item!r:.200}")
        if change is self.delivery.current_change or self._position.may_have_delivered(change):
            return change

        # The change lies ahead of all that was delivered, so only its key can show that it belongs here.
        key = change.event.kv.key
        low, high = range_bounds(self._subscription.key, self._subscription.range_end)
        is_named_key = key == low  # `contains` would deny it if `range_end` is not above the key
        is_subscribed = is_named_key or contains(low, high, key)
        if not is_subscribed:
            raise InvalidOption(f"the subscription {self._subscription.name} does not read the key {key!r:.200}")
        return change

    def awaits_commit(self, change: Change) -> bool:
        """Return whether the change is uncommitted, and this subscriber may still commit it."""
        if self._is_redelivered(change):
            return self._redelivery.is_attempt_open
        return self.delivery.may_commit(change) and offset_of(change) > self.turn.committed_offset

    def is_acknowledged(self, change: Change) -> bool:
        """Return whether the change has been acknowledged in this turn, even if that is not yet committed."""
        if self._is_redelivered(change) or not self.delivery.may_commit(change):
            return False
        return offset_of(change) <= max(self.turn.committed_offset, self.turn.acks.newest_offset)

    def _is_redelivered(self, change: Change) -> bool:
        return change is self._redelivery.change

    async def done(
        self, change: Change, operations: Sequence[txn.AnyRequest], compares: Sequence[Compare], tasks: Sequence[Task]
    ) -> bool:
        """Commit the change together with the program's writes, and return whether that has succeeded."""
        if change is self.delivery.current_change:
            self.delivery.run_timer.stop()

        if self._is_redelivered(change):
            is_done = await self._redelivery.acknowledge(operations, compares, tasks)
        else:
            async with self._done_mutex:
                is_done = await self._commit(change, operations, compares, tasks)

        if is_done:
            self.delivery.finish_handling(change)
        return is_done

    async def _commit(
        self, change: Change, operations: Sequence[txn.AnyRequest], compares: Sequence[Compare], tasks: Sequence[Task]
    ) -> bool:
        if self._position.is_withdrawn(change):
            return False
        offset = offset_of(change)
        failed_commits = self.delivery.failed_commits
        if self.delivery.may_commit(change):
            failed_commits.check_not_skipped(offset)
        try:
            return await self.turn.advance(offset, operations, compares, tasks)
        finally:
            if self.awaits_commit(change) and not self.is_acknowledged(change):
                failed_commits.offsets.add(offset)
            else:
                failed_commits.offsets.discard(offset)

    def try_ack(self, change: Change | Message) -> bool:
        """Acknowledge `change` on the fast path if it was just delivered. Otherwise do nothing and return False."""
        # This runs for every change, so it inlines `_is_redelivered`, `finish_handling` and `offset_of`.
        if change is not self.delivery.current_change or change is self._redelivery.change:
            return False
        if self.delivery.run_timer.sleeping_task is not None:
            return False  # `ack` must stop the timer
        if self.delivery.failed_commits.offsets or self._done_mutex.locked():
            return False  # `ack` must not skip a change whose `done` fails
        if self.turn.is_over:
            return False

        self.delivery.current_change = None
        self.turn.acks.add(self._position.delivered)  # the offset of `change`, which was delivered last
        return True

    async def ack(self, change: Change) -> None:
        if self._is_redelivered(change):
            self.delivery.finish_handling(change)
            await self._redelivery.acknowledge(operations=(), compares=(), tasks=())
            return
        async with self._done_mutex:
            if self.delivery.may_commit(change):
                offset = offset_of(change)
                self.delivery.failed_commits.check_not_skipped(offset)
                self.delivery.failed_commits.offsets.discard(offset)
                self.turn.acks.add(offset)
            self.delivery.finish_handling(change)

    async def failed(self, change: Change, error: str, *, is_final: bool, delay: float | None = None) -> None:
        """Count a failed attempt, and deliver again from this change on. After its last attempt, dead-letter it."""
        if is_final and not self._is_registered:
            raise Unimplemented(UNREGISTERED)
        if not self._is_redelivered(change) and self.delivery.may_commit(change):
            self.delivery.failed_commits.check_not_skipped(offset_of(change))  # it may fail only for the earlier one
        self.delivery.finish_handling(change)
        if self._is_redelivered(change):
            await self._redelivery.fail(error, is_final=is_final, delay=delay)
        else:
            await self.delivery.fail(change, error, is_final=is_final, delay=delay)
