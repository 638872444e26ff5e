"""Delivers an ordered subscription's changes and records their outcomes, while this subscriber holds the lock.

That time is the subscriber's *turn*. A change's *offset* is its revision and its position (`sub`) in that revision.
Committing an offset also commits all earlier changes. A *gap* stands for changes that were pruned before they were
read.

Changes have two sources. `ChangeReader` reads them from the history, in order. `Redelivery` receives the dead letters
that a user has retried, which are acknowledged as tasks and never move the offset.

Delivery *rewinds* after a failure or a seek. Suppose that the program has received changes 5, 6 and 7, and reports that
5 has failed. All three are delivered again. Until then, 6 and 7 are *withdrawn*: committing either would skip 5.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final, final

from kvstore.client import txn
from kvstore.client.calls import Calls
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import ClientError, MessagesPruned, PreconditionFailed, Unimplemented
from kvstore.client.tasks import TaskCalls
from kvstore.client.topics.ordered.attempts import Attempts, Failure
from kvstore.client.topics.ordered.failed_commits import FailedCommits
from kvstore.client.topics.ordered.reader import ChangeReader
from kvstore.client.topics.ordered.redelivery import Redelivery
from kvstore.client.topics.ordered.run_timer import RunTimer
from kvstore.client.topics.ordered.turn import NO_OFFSET, Turn
from kvstore.client.types import Change, Message
from kvstore.common.key_ranges import contains, range_bounds
from kvstore.common.offsets import END_OF_REVISION, Offset
from kvstore.pb.history_pb2 import Place
from kvstore.pb.rpc_pb2 import Compare
from kvstore.pb.tasks_pb2 import Task, TaskAddDeadLetterRequest, TaskSetSubscriptionRequest

UNREGISTERED: Final = (
    "dead letters need a registered subscription: upgrade all members, and use a name of at most 107 bytes of "
    "printable text that no consumer group has"
)
KEY_BYTES_MAX: Final = 1024  # a dead letter stores at most this many bytes of the change's key


def _offset(change: Change) -> Offset:
    return change.event.kv.mod_revision, change.sub


def _offset_before(change: Change) -> Offset:
    if change.sub:
        return change.revision, change.sub - 1
    return change.revision - 1, END_OF_REVISION


@final
class Subscriber:
    """The active subscriber, during one turn."""

    def __init__(
        self, calls: Calls, tasks: TaskCalls, turn: Turn, request: TaskSetSubscriptionRequest, *, is_first_turn: bool
    ) -> None:
        """Start watching the lock, and receiving retried dead letters.

        request: holds the stored subscription, whose ID is 0 if the cluster has not registered it.
        is_first_turn: this is the program's first turn, so it holds no changes from an earlier one.
        """
        self.turn = turn
        self._calls = calls
        self._request = request
        self._subscription = request.subscription
        self._is_registered = self._subscription.id != 0
        self._attempts = Attempts(turn, self._subscription)
        self._redelivery = Redelivery(turn, tasks, self._subscription.name)
        self._reader: ChangeReader | None = None

        self._delivered_offset = turn.committed_offset  # the offset of the last change that was delivered
        self._previous_offset = turn.committed_offset  # the offset of the change before that one
        self._current_change: Change | None = None  # the last delivered change, until it is acknowledged or has failed
        self._has_rewound = not is_first_turn  # a later turn begins by rewinding to the committed offset
        self._dead_letter_offset: Offset | None = None  # the offset of the newest dead letter
        self._failed_commits = FailedCommits(self._subscription.name)
        # The offset at which this subscriber regained the lock. Changes up to it can no longer be committed.
        self._regained_at_offset = NO_OFFSET if is_first_turn else turn.committed_offset

        self._run_timer = RunTimer(self._subscription.run_timeout_ms / 1000)
        turn.session.run_timeout = self._run_timer.seconds
        turn.is_paused = self._subscription.queue.paused

        self._lock_watch = asyncio.create_task(turn.watch_lock())  # completes when the lock is lost
        self._background = [self._lock_watch]
        if self._is_registered:
            self._background.append(asyncio.create_task(self._redelivery.watch()))

    async def open(self) -> None:
        await self._attempts.open()

    async def close(self, error: str = "") -> None:
        """Commit the acknowledgements and release the lock. If `error` is set, the change being handled fails."""
        self._run_timer.stop()
        try:
            # Ignore a failed commit: the next subscriber receives the uncommitted changes again.
            with suppress(TimeoutError, ClientError):
                async with asyncio.timeout(self._calls.timeout):
                    if self._run_timer.expiry is not None:
                        await self._run_timer.expiry
                    await self.turn.flush_acks()
                    if error and self._current_change is not None:
                        await self.failed(self._current_change, error, is_final=False)
                    await self._redelivery.release()
                    await self._attempts.close()
                    await self.turn.release_lock()
        finally:
            self.turn.end()
            for task in self._background:
                task.cancel()
            await asyncio.wait(self._background)
            if self._reader is not None:
                await self._reader.close()

    @property
    def is_caught_up(self) -> bool:
        if self._reader is None or self._reader.backlog_end is None:
            return False
        return self._delivered_offset >= self._reader.backlog_end

    # Delivering

    def next_ready(self) -> Change | None:
        """Return the next change if it is available without waiting or using the event loop. Callable on any thread."""
        reader = self._reader
        if reader is None or not reader.pending:
            return None

        turn = self.turn
        if turn.is_over or turn.is_paused or turn.session.needs_pause:
            return None
        if self._redelivery.next_attempt is not None:
            return None  # a retried dead letter comes first
        if self._run_timer.is_enabled or not self._attempts.allows_fast_path:
            return None  # the attempt needs a timer, or its start must be recorded
        return self._deliver(reader.pending.popleft())

    def _deliver(self, change: Change) -> Change:
        self._previous_offset = self._delivered_offset
        self._current_change = change
        self._delivered_offset = change.event.kv.mod_revision, change.sub  # `_offset`, inlined for speed
        return change

    async def restart(self) -> None:
        """Begin an iteration. Changes that an earlier iteration delivered but did not commit are delivered again."""
        if self._reader is not None:
            await self.turn.flush_acks()
            # Reuse the reader if possible, because a program that polls with a timeout restarts often.
            if self._delivered_offset != self.turn.committed_offset or self._reader.error is not None:
                await self._rewind_to(self.turn.committed_offset)

    async def next(self) -> Change | MessagesPruned | None:
        """Wait for the next change or gap. Returns None once this subscriber has lost or released the lock.

        The same gap is returned until `skip_gap` is called.
        """
        self._run_timer.stop()
        if self._run_timer.expiry is not None:
            await asyncio.wait([self._run_timer.expiry])

        self._current_change = None
        await self._attempts.finish()
        while not self.turn.is_over:
            self.turn.wakeup.clear()
            if self._reader is None:
                self._reader = ChangeReader(self._calls, self._request, self._delivered_offset, self.turn.wakeup)
            if self.turn.session.needs_pause:  # the event loop has been blocked, or the lease may have expired
                await self.turn.session.pause()
            # Also wait if the lease is lost: `Turn.watch_lock` will notice the loss and set `wakeup`.
            elif self.turn.is_paused or self.turn.session.is_lost:
                await self.turn.wakeup.wait()
            elif self._redelivery.next_attempt is not None:
                self._current_change = await self._redelivery.start_next()
            elif self._reader.pending:
                await self._deliver_or_dead_letter(self._reader)  # a delivery sets `_current_change`
            elif self._reader.gap is not None:
                return self._reader.gap
            elif self._reader.error is not None:
                raise self._reader.error
            else:
                self._reader.request_more()
                await self.turn.wakeup.wait()
            if self._current_change is not None:
                return self._current_change
        return None

    async def skip_gap(self, gap: MessagesPruned) -> None:
        if self._reader is not None:
            self._reader.gap = None
        await self._skip((gap.last_revision, END_OF_REVISION))

    async def _skip(self, offset: Offset) -> None:
        """Skip the changes up to `offset`. Also commit `offset`, unless a delivered change is still uncommitted."""
        delivered_before = self._delivered_offset
        self._delivered_offset = max(offset, self._delivered_offset)
        await self.turn.flush_acks()
        if delivered_before <= self.turn.committed_offset:
            await self.turn.advance(offset)

    async def _deliver_or_dead_letter(self, reader: ChangeReader) -> None:
        """Deliver the first pending change once its backoff is over, or dead-letter it if it has no attempts left."""
        change = reader.pending[0]
        failure = self._attempts.failures.get(_offset(change))
        if failure is not None:
            if failure.is_dead_letter:
                if await self._add_dead_letter(change, failure):
                    self._dead_letter_offset = _offset(reader.pending.popleft())
                    await self._skip(self._dead_letter_offset)
                return
            backoff = self._attempts.backoff_left(failure)
            if backoff:
                await asyncio.wait([self._lock_watch], timeout=backoff)  # a sleep that ends early if the lock is lost

        await self._attempts.start(_offset(change))
        if reader is self._reader and self._is_next(change):  # `restart` may have rewound during the waits above
            self._deliver(reader.pending.popleft())
            if self._run_timer.is_enabled:
                self._run_timer.start(change, on_expiry=self._fail_overdue_change)

    def _is_next(self, change: Change) -> bool:
        """Return whether this very object is the next change to be delivered."""
        if self.turn.is_over or self._reader is None:
            return False
        pending = self._reader.pending
        return bool(pending) and pending[0] is change

    async def _fail_overdue_change(self, change: Change) -> None:
        """Fail an attempt that takes too long, and let a standby subscriber take over in case the handler hangs."""
        try:
            await self.turn.flush_acks()
            await self.failed(change, f"the attempt took longer than {self._run_timer.seconds:g} s", is_final=False)
            await self._attempts.close()
            await self.turn.release_lock()
        except ClientError as error:
            self.turn.end(error)

    # Acknowledging and failing

    def validated_change(self, item: Change | Message) -> Change:
        """Return the `Change` that the handler passed in, unwrapping a `Message` if necessary.

        Raises `InvalidOption` for a change of another subscription, because committing it would skip unread changes.
        """
        change = item.change if isinstance(item, Message) else item
        if not isinstance(change, Change):
            raise InvalidOption(f"expected a change that the subscription has delivered, not {item!r:.200}")
        if change is self._current_change:
            return change
        may_have_been_delivered = self._has_rewound or _offset(change) <= self._delivered_offset
        if may_have_been_delivered:
            return change

        key = change.event.kv.key
        low, high = range_bounds(self._subscription.key, self._subscription.range_end)
        if key != low and not contains(low, high, key):
            raise InvalidOption(f"the subscription {self._subscription.name} does not read the key {key!r:.200}")
        return change

    def awaits_commit(self, change: Change) -> bool:
        """Return whether the change is uncommitted, and this subscriber may still commit it."""
        if change is self._redelivery.change:
            return self._redelivery.is_attempt_open
        return self._may_commit(change) and _offset(change) > self.turn.committed_offset

    def is_acknowledged(self, change: Change) -> bool:
        """Return whether the change has been acknowledged in this turn, even if that is not yet committed."""
        if change is self._redelivery.change or not self._may_commit(change):
            return False
        return _offset(change) <= max(self.turn.committed_offset, self.turn.acked_offset)

    def _may_commit(self, change: Change) -> bool:
        return not self.turn.is_over and not self._is_withdrawn(change)

    def _is_withdrawn(self, change: Change) -> bool:
        """Return whether the change has just been dead-lettered, or has not been delivered again since a rewind."""
        offset = _offset(change)
        if offset == self._dead_letter_offset:
            return True
        if not self._has_rewound:
            return False
        is_from_earlier_turn = offset <= self._regained_at_offset
        return is_from_earlier_turn or offset > self._delivered_offset

    def _finish_handling(self, change: Change) -> None:
        if change is self._current_change:
            self._current_change = None
            self._run_timer.stop()

    async def done(
        self, change: Change, operations: Sequence[txn.AnyRequest], compares: Sequence[Compare], tasks: Sequence[Task]
    ) -> bool:
        """Commit the change together with the program's writes, and return whether that has succeeded."""
        if change is self._current_change:
            self._run_timer.stop()

        if change is self._redelivery.change:
            is_done = await self._redelivery.done(operations, compares, tasks)
        elif self._is_withdrawn(change):
            return False
        else:
            is_done = await self.turn.advance(_offset(change), operations, compares, tasks)
            if is_done:
                self._failed_commits.note_commit(_offset(change))
            elif self.awaits_commit(change):
                self._failed_commits.offsets.add(_offset(change))

        if is_done:
            self._finish_handling(change)
        return is_done

    def try_ack(self, change: Change | Message) -> bool:
        """Acknowledge `change` on the fast path if it was just delivered. Otherwise do nothing and return False."""
        if change is not self._current_change or change is self._redelivery.change:
            return False
        needs_bookkeeping = self._run_timer.countdown or self._failed_commits.offsets
        if needs_bookkeeping or self.turn.is_over:
            return False
        self._current_change = None
        self.turn.ack(self._delivered_offset)
        return True

    async def ack(self, change: Change) -> None:
        self._finish_handling(change)
        if change is self._redelivery.change:
            await self._redelivery.done(operations=(), compares=(), tasks=())
        elif self._may_commit(change):
            self.turn.ack(_offset(change))
            self._failed_commits.note_commit(_offset(change))

    async def failed(self, change: Change, error: str, *, is_final: bool, delay: float | None = None) -> None:
        """Count a failed attempt, and deliver again from this change on. After its last attempt, dead-letter it."""
        if is_final and not self._is_registered:
            raise Unimplemented(UNREGISTERED)
        self._finish_handling(change)
        if change is self._redelivery.change:
            await self._redelivery.fail(error, is_final=is_final, delay=delay)
            return

        offset = _offset(change)
        if not self.awaits_commit(change) or offset <= self.turn.acked_offset:
            return
        if offset == self._delivered_offset:
            self._rewind_one(change)
        else:
            await self._rewind_to(_offset_before(change))

        failure = await self._attempts.fail(offset, error, is_final=is_final, delay=delay)
        if failure.is_dead_letter and self._is_next(change):
            assert self._reader is not None
            # Store the dead letter now instead of at the next delivery, because the program may be about to exit.
            await self._deliver_or_dead_letter(self._reader)

    def _rewind_one(self, last: Change) -> None:
        """Put the last delivered change back, so that it is delivered again."""
        self._has_rewound = True
        self._delivered_offset = self._previous_offset
        self._failed_commits.offsets.discard(_offset(last))
        if self._reader is not None:
            self._reader.pending.appendleft(last)

    async def _rewind_to(self, offset: Offset) -> None:
        """Discard the reader, so that delivery continues after `offset`."""
        if offset < self._delivered_offset:
            self._has_rewound = True
        self._delivered_offset = offset
        self._failed_commits.forget_after(offset)
        self._current_change = None
        self._run_timer.stop()
        reader = self._reader
        self._reader = None
        self.turn.wakeup.set()
        if reader is not None:
            await reader.close()

    async def _add_dead_letter(self, change: Change, failure: Failure) -> bool:
        """Store a dead letter, which is idempotent. Returns False if this subscriber no longer holds the lock."""
        request = TaskAddDeadLetterRequest(
            name=self._subscription.name,
            id=self._subscription.id,
            place=Place(revision=change.revision, sub=change.sub),
            key=change.event.kv.key[:KEY_BYTES_MAX],
            attempts=failure.attempts,
            error=failure.error,
        )
        try:
            await self.turn.session.retry(
                partial(self._calls.repeat, lambda e: e.tasks.AddDeadLetter, request, timeout=None)
            )
        except PreconditionFailed:  # the subscription has changed, so it must be read again
            await self.turn.release_lock()
        return not self.turn.is_over
