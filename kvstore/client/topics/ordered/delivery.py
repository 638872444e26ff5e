"""Decides what an ordered subscriber's program receives next. In order of priority, that is:

1. a dead letter that a user has retried (`Redelivery`);
2. the next change from the history (`ChangeReader`), after its backoff if it has failed before;
3. a *gap*, which stands for changes that were pruned before they were read.

A failure *rewinds* delivery: if the program has received 5, 6 and 7, and 5 fails, all three are delivered again.
A rewind may discard `_reader` during any await. So a step that waits gets its reader as an argument.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, final

from kvstore.client.calls import Calls
from kvstore.client.calls.kept_keys import keeping_keys
from kvstore.client.errors import ClientError, MessagesPruned, PreconditionFailed
from kvstore.client.topics.ordered.attempts import Attempts, Failure
from kvstore.client.topics.ordered.position import Position, offset_before, offset_of
from kvstore.client.topics.ordered.reader import ChangeReader
from kvstore.client.topics.ordered.redelivery import Redelivery
from kvstore.client.topics.ordered.turn import Turn
from kvstore.client.types import Change
from kvstore.common.queues.offsets import END_OF_REVISION, Offset
from kvstore.pb.history_pb2 import Place
from kvstore.pb.tasks_pb2 import TaskAddDeadLetterRequest, TaskSetSubscriptionRequest

KEY_BYTES_MAX: Final = 1024  # a dead letter stores at most this many bytes of the change's key


@final
class FailedCommits:
    """The changes for which `done` has failed, until they are committed or due to be delivered again.

    Suppose that `done` returns False for change 5, because a comparison has failed. If the program could go on and
    commit change 6, the offset would move past both changes, and the writes for change 5 would never be made.
    """

    def __init__(self, subscription_name: str) -> None:
        self.offsets: set[Offset] = set()
        self._name = subscription_name

    def precede(self, offset: Offset) -> bool:
        return any(failed < offset for failed in self.offsets)

    def check_not_skipped(self, offset: Offset) -> None:
        """Raise if `offset` lies past one of the changes. Handlers catch ValueError, so this is a RuntimeError."""
        if self.precede(offset):
            revision, _ = min(self.offsets)
            raise RuntimeError(
                f"the subscription {self._name} would skip the change at revision {revision}, whose `done` has failed; "
                "call `done` for it again, `failed` to retry it, or `ack` to skip it"
            )

    def forget_after(self, last_kept: Offset) -> None:
        self.offsets = {offset for offset in self.offsets if offset <= last_kept}


@final
class RunTimer:
    """Limits the handling of one change. It can be stopped only until it expires; then its handler runs to the end."""

    def __init__(self, seconds: float) -> None:
        """seconds: the subscription's `run_timeout`, or 0 if it has none."""
        self.seconds = seconds
        self.is_enabled = seconds != 0
        self.sleeping_task: asyncio.Task[None] | None = None  # the timer's task while it sleeps
        self.handler_task: asyncio.Task[None] | None = None  # the same task once it has begun to run the handler

    def start(self, change: Change, on_expiry: Callable[[Change], Awaitable[None]]) -> None:
        self.sleeping_task = asyncio.create_task(self._run(change, on_expiry))

    def stop(self) -> None:
        if self.sleeping_task is not None:
            self.sleeping_task.cancel()
            self.sleeping_task = None

    async def _run(self, change: Change, on_expiry: Callable[[Change], Awaitable[None]]) -> None:
        await asyncio.sleep(self.seconds)
        self.handler_task = self.sleeping_task
        self.sleeping_task = None
        await on_expiry(change)


@final
class Delivery:
    """Delivers changes during one `Turn`, which is the time for which the subscriber holds the lock."""

    def __init__(
        self,
        calls: Calls,
        turn: Turn,
        request: TaskSetSubscriptionRequest,
        position: Position,
        redelivery: Redelivery,
        *,
        lock_watch: asyncio.Task[None],
    ) -> None:
        """lock_watch: completes when the lock is lost."""
        self._calls = calls
        self._turn = turn
        self._request = request
        self._position = position
        self._redelivery = redelivery
        self._lock_watch = lock_watch
        self._reader: ChangeReader | None = None  # opened on demand, and discarded by a rewind

        self.current_change: Change | None = None  # the last delivered change, until it is acknowledged or has failed
        self.attempts = Attempts(turn, request.subscription)
        self.run_timer = RunTimer(request.subscription.run_timeout_ms / 1000)
        self.failed_commits = FailedCommits(request.subscription.name)

    async def close(self) -> None:
        if self._reader is not None:
            await self._reader.close()

    @property
    def is_caught_up(self) -> bool:
        """Whether the changes that existed when the reader started have all been delivered."""
        if self._reader is None or self._reader.backlog_end is None:
            return False
        return self._position.delivered >= self._reader.backlog_end

    # Delivering

    def next_ready(self) -> Change | None:
        """Return the next change if it is available without waiting or using the event loop. Callable on any thread."""
        reader = self._reader
        if reader is None or not reader.pending:
            return None

        turn = self._turn
        if turn.is_over or turn.is_paused or turn.session.needs_pause:
            return None
        if self._redelivery.next_attempt is not None:
            return None  # a retried dead letter comes first
        if self.run_timer.is_enabled or not self.attempts.allows_fast_path:
            return None  # the attempt needs a timer, or its start must be recorded
        return self._deliver(reader.pending.popleft())

    def _deliver(self, change: Change) -> Change:
        """Make the change the `current_change`, and move the position to it."""
        position = self._position
        position.previous = position.delivered
        self.current_change = change
        position.delivered = offset = change.event.kv.mod_revision, change.sub  # `offset_of`, inlined for speed
        if offset <= position.held_until:
            position.note_repeat(self._turn.committed_offset)
        return change

    async def restart(self) -> None:
        """Begin an iteration. Changes that an earlier iteration delivered but did not commit are delivered again."""
        if self._reader is not None:
            await self._turn.acks.flush()
            # Reuse the reader if possible, because a program that polls with a timeout restarts often.
            if self._position.delivered != self._turn.committed_offset or self._reader.error is not None:
                await self._rewind_to(self._turn.committed_offset)

    async def next(self) -> Change | MessagesPruned | None:
        """Wait for the next change or gap. Returns None once this subscriber has lost or released the lock.

        The same gap is returned until `skip_gap` is called.
        """
        self.run_timer.stop()
        if self.run_timer.handler_task is not None:  # the last change has timed out, and that is being recorded
            await asyncio.wait([self.run_timer.handler_task])

        self.current_change = None
        await self.attempts.finish()
        while not self._turn.is_over:
            item = await self._step()
            if item is not None:
                return item
        return None

    async def _step(self) -> Change | MessagesPruned | None:
        """Deliver from the first source that is ready, or wait once. Returns None if there is nothing to handle yet."""
        turn = self._turn
        turn.wakeup.clear()
        if self._reader is None:
            self._reader = ChangeReader(self._calls, self._request, self._position.delivered, turn.wakeup)

        if turn.session.needs_pause:  # the event loop has been blocked, or the lease may have expired
            await turn.session.pause()
        elif turn.is_paused or turn.session.is_lost:
            await turn.wakeup.wait()  # until a user resumes the subscription, or the turn ends
        elif self._redelivery.next_attempt is not None:
            self.current_change = await self._redelivery.start_next()
        elif self._reader.pending:
            await self._deliver_or_dead_letter(self._reader)  # sets `current_change`, unless it dead-letters
        elif self._reader.gap is not None:
            return self._reader.gap
        else:
            await self._wait_for_changes(self._reader)
        return self.current_change

    async def _wait_for_changes(self, reader: ChangeReader) -> None:
        if reader.error is not None:
            raise reader.error
        reader.request_more()
        await self._turn.wakeup.wait()

    async def skip_gap(self, gap: MessagesPruned) -> None:
        if self._reader is not None:
            self._reader.gap = None
        await self._skip((gap.last_revision, END_OF_REVISION))

    async def _skip(self, offset: Offset) -> None:
        """Skip the changes up to `offset`. Also commit `offset`, unless a delivered change is still uncommitted."""
        delivered_before = self._position.delivered
        self._position.skip_to(offset)
        await self._turn.acks.flush()
        if delivered_before <= self._turn.committed_offset:
            await self._turn.advance(offset)

    async def _deliver_or_dead_letter(self, reader: ChangeReader) -> None:
        """Deliver the first pending change once its backoff is over, or dead-letter it if it has no attempts left."""
        change = reader.pending[0]
        failure = self.attempts.failures.get(offset_of(change))
        if failure is None:
            await self._start_attempt(reader, change)
        elif failure.is_dead_letter:
            await self._dead_letter(reader, change, failure)
        else:
            await self._back_off(failure)
            await self._start_attempt(reader, change)

    async def _back_off(self, failure: Failure) -> None:
        seconds = self.attempts.backoff_left(failure)
        if seconds:
            await asyncio.wait([self._lock_watch], timeout=seconds)  # a sleep that ends early if the lock is lost

    async def _start_attempt(self, reader: ChangeReader, change: Change) -> None:
        await self.attempts.start(offset_of(change))
        if reader is self._reader and self._is_next(change):  # `restart` may have rewound meanwhile
            self._deliver(reader.pending.popleft())
            if self.run_timer.is_enabled:
                self.run_timer.start(change, on_expiry=self._fail_overdue_change)

    def _is_next(self, change: Change) -> bool:
        """Return whether this very object is the next change to be delivered."""
        if self._turn.is_over or self._reader is None:
            return False
        pending = self._reader.pending
        return bool(pending) and pending[0] is change

    def may_commit(self, change: Change) -> bool:
        """Return False if the lock is lost, or if a rewind or a dead letter has taken the change from the program."""
        return not self._turn.is_over and not self._position.is_withdrawn(change)

    def finish_handling(self, change: Change) -> None:
        if change is self.current_change:
            self.current_change = None
            self.run_timer.stop()

    # Failing and rewinding

    async def fail(self, change: Change, error: str, *, is_final: bool, delay: float | None) -> None:
        """Rewind to a change and count its failed attempt, unless its outcome is already settled."""
        offset = offset_of(change)
        is_acknowledged = offset <= max(self._turn.committed_offset, self._turn.acks.newest_offset)
        if is_acknowledged or not self.may_commit(change):
            return

        if offset == self._position.delivered:
            self._rewind_one(change)
        else:
            await self._rewind_to(offset_before(change))

        failure = await self.attempts.fail(offset, error, is_final=is_final, delay=delay)
        if failure.is_dead_letter and self._is_next(change):
            assert self._reader is not None
            # Store the dead letter now instead of at the next delivery, because the program may be about to exit.
            await self._deliver_or_dead_letter(self._reader)

    async def _fail_overdue_change(self, change: Change) -> None:
        """Fail an attempt that takes too long, and let a standby subscriber take over in case the handler hangs."""
        reason = f"the attempt took longer than {self.run_timer.seconds:g} s"
        try:
            await self._turn.acks.flush()
            self.finish_handling(change)
            await self.fail(change, reason, is_final=False, delay=None)
            await self.attempts.close()
            await self._turn.release_lock()
        except ClientError as error:
            self._turn.end(error)

    def _rewind_one(self, last: Change) -> None:
        """Put the last delivered change back, so that it is delivered again."""
        self._position.rewind_one()
        self.failed_commits.offsets.discard(offset_of(last))
        if self._reader is not None:
            self._reader.pending.appendleft(last)

    async def _rewind_to(self, offset: Offset) -> None:
        """Discard the reader, so that delivery continues after `offset`."""
        self._position.rewind_to(offset)
        self.failed_commits.forget_after(offset)
        self.current_change = None
        self.run_timer.stop()
        reader = self._reader
        self._reader = None
        self._turn.wakeup.set()
        if reader is not None:
            await reader.close()

    async def _dead_letter(self, reader: ChangeReader, change: Change, failure: Failure) -> None:
        """Store the first pending change as a dead letter, which is idempotent, and skip the change."""
        request = TaskAddDeadLetterRequest(
            name=self._request.subscription.name,
            id=self._request.subscription.id,
            place=Place(revision=change.revision, sub=change.sub),
            key=change.event.kv.key[:KEY_BYTES_MAX],
            attempts=failure.attempts,
            error=failure.error,
        )
        store_dead_letter = partial(self._calls.repeat, lambda e: e.tasks.AddDeadLetter, request, timeout=None)
        try:
            await self._turn.session.retry(keeping_keys(store_dead_letter))
        except PreconditionFailed:  # the subscription has changed, so end this turn; the next one reads it again
            await self._turn.release_lock()
            return
        if self._turn.is_over:  # the lock was lost during the request
            return

        offset = offset_of(reader.pending.popleft())
        self._position.newest_dead_letter = offset
        await self._skip(offset)
