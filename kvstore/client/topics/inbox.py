"""Hands the messages of one consumer of a group to the program's loop, one at a time or in batches.

A `Receiver` prefetches the messages into a buffer. A message's attempt starts only when the consumer takes it
from the buffer. So prefetched messages cannot time out, and a failure is attributed only to the message being handled.

Each message is a task in the group's queue, and a fencing token identifies its attempt. A *gap* stands for messages
that were pruned before the group read them. If a timeout or the count of attempts depends on when an attempt starts,
the cluster must confirm that start (`must_confirm`) before the program gets the message.

A batch fails as a whole, whichever message is at fault. So only a first attempt that is not also the last may be in a
batch with others (`_may_share_batch`), and a message is dead-lettered only for a failure of its own.

The inbox and its receiver share this state:

    buffer            the receiver appends to it and sets `wakeup`; the inbox takes from it
    assigned          the tokens that this consumer still holds; the inbox only reads them
    handling_tokens   set by the inbox: the messages to blame if the program fails now
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, final

from kvstore.client.kv import KeysAndLeases
from kvstore.client.tasks import TaskCalls
from kvstore.client.tasks.work import must_confirm
from kvstore.client.topics.failures import error_text
from kvstore.client.topics.gaps import PendingGap
from kvstore.client.topics.options import OnGap
from kvstore.client.topics.receiver import BufferedGap, Receiver
from kvstore.client.types import Message
from kvstore.common.queues.task_rules import runs_at_most_once
from kvstore.pb.tasks_pb2 import TaskAttempt

SLOW_ACK_SECONDS: Final = 0.1  # an acknowledgement that takes longer than this is slow


class _Malformed(NamedTuple):
    """A message that cannot be decoded."""

    reason: str


@final
class Inbox:
    """Takes messages from the buffer: `poll` is the fast path, and `next` handles all other cases."""

    def __init__(
        self, client: KeysAndLeases, tasks: TaskCalls, queue: str, prefetch: int, ttl: int, on_gap: OnGap | None
    ) -> None:
        self.receiver = Receiver(client, tasks, queue, prefetch, ttl, on_gap)
        self._was_ever_opened = False
        self._is_closed = False
        self.is_start_stored = False  # whether the cluster has confirmed the start of `next`'s last message

    async def open(self, timeout: float) -> None:
        """Open a session as soon as a member responds. Raises the last error after `timeout` seconds."""
        await self.receiver.open_session(timeout)
        self._was_ever_opened = True
        self._is_closed = False

    async def close(self, failure: str) -> None:
        """Return all messages to the group. If `failure` is set, the messages being handled fail with that error."""
        self._is_closed = True
        self.receiver.wakeup.set()
        await self.receiver.close(failure)

    # The consumer's loop

    def poll(self) -> Message | None:
        """Return the next message if it can start without waiting. A blocking consumer calls this from its thread."""
        receiver = self.receiver
        receiver.handling_tokens = set()  # the handler has returned from the previous message
        while True:
            needs_event_loop = receiver.is_handler_stuck or receiver.background_error or receiver.session.needs_pause
            if needs_event_loop:
                return None
            try:
                entry = receiver.buffer.popleft()  # peeking would be unsafe, since threads may share the consumer
            except IndexError:
                return None

            if isinstance(entry, BufferedGap) or must_confirm(entry):
                receiver.buffer.appendleft(entry)  # `next` reports the gap, or has the cluster record the start
                return None
            message = _decode(entry)
            if isinstance(message, _Malformed):
                receiver.buffer.appendleft(entry)  # `next` dead-letters the message
                return None
            if message.token in receiver.assigned:  # otherwise it has been reassigned, and is dropped
                receiver.handling_tokens = {message.token}
                return message

    async def next(self) -> Message | PendingGap | None:
        """Wait for the next message or gap, and start its attempt. Returns None once the `with` block has ended.

        If the consumer raises while handling a message, the message counts as failed. This does not apply to a gap.
        """
        while (entry := await self._take()) is not None:
            delivery = await self._start(entry)
            if delivery is not None:
                return delivery
        return None

    async def next_batch(self, size: int) -> list[Message] | PendingGap | None:
        """Like `next`, but return up to `size` messages. It waits only for the first."""
        while (entry := await self._take()) is not None:
            batch = self._take_batch(entry, size)
            delivery = await self._start_batch(batch) if batch else await self._start(entry)
            if delivery is not None:
                return [delivery] if isinstance(delivery, Message) else delivery
        return None

    async def _take(self) -> TaskAttempt | BufferedGap | None:
        """Wait for an entry, and remove it from the buffer. Returns None once the `with` block has ended."""
        self.receiver.handling_tokens = set()
        if not self._was_ever_opened:
            raise RuntimeError("the consumer has not been entered; use it in a `with` block")

        while not self._is_closed:
            if self.receiver.session.needs_pause:  # the event loop has been blocked, or the lease may have expired
                await self.receiver.session.pause()
                continue
            self.raise_if_client_closed()
            self.raise_background_error()
            self.receiver.ensure_running()
            if self.receiver.is_handler_stuck:  # it asks for the next message, so it has recovered
                self.receiver.accept_messages_again()

            with suppress(IndexError):  # other threads or tasks may share the consumer
                return self.receiver.buffer.popleft()
            self.receiver.wakeup.clear()
            await self.receiver.wakeup.wait()
        return None

    def _take_batch(self, first: TaskAttempt | BufferedGap, size: int) -> list[tuple[TaskAttempt, Message]]:
        """Return `first` and the next entries of the buffer, or nothing if `first` must be delivered alone."""
        batch: list[tuple[TaskAttempt, Message]] = []
        keys: set[tuple[str, bytes]] = set()
        entry = first
        while isinstance(entry, TaskAttempt) and _may_share_batch(entry):
            message = _decode(entry)
            if isinstance(message, _Malformed):
                break
            # The cluster assigns one message of a key at a time, but the buffer may still have a reassigned one.
            if message.key and (message.topic, message.key) in keys:
                break
            keys.add((message.topic, message.key))
            batch.append((entry, message))
            if len(batch) == size:
                return batch
            try:
                entry = self.receiver.buffer.popleft()
            except IndexError:
                return batch
        if batch:
            self.receiver.buffer.appendleft(entry)
        return batch

    async def _start_batch(self, batch: list[tuple[TaskAttempt, Message]]) -> list[Message] | None:
        """Start the attempts together, and return the messages that have not been reassigned, if any."""
        stream = self.receiver.stream
        if stream is None:
            return None
        attempts = [attempt for attempt, _ in batch if self.is_assigned(attempt.token)]
        unconfirmed = [attempt for attempt in attempts if must_confirm(attempt)]
        try:
            confirmations = await asyncio.gather(*map(stream.start, unconfirmed))
        except asyncio.CancelledError:  # leave the entries for the next call
            self.receiver.buffer.extendleft(reversed(attempts))
            self.receiver.wakeup.set()
            raise

        ended = {attempt.token for attempt, started in zip(unconfirmed, confirmations, strict=True) if not started}
        messages = [message for _, message in batch if self.is_assigned(message.token) and message.token not in ended]
        if not messages:
            return None
        self.receiver.session.run_timeout = attempts[0].task.run_timeout_ms / 1000
        self.receiver.handling_tokens = {message.token for message in messages}
        self.is_start_stored = bool(unconfirmed)
        return messages

    async def _start(self, entry: TaskAttempt | BufferedGap) -> Message | PendingGap | None:
        """Start an attempt from the buffer. Returns None if its message is malformed or has been reassigned."""
        delivery: Message | PendingGap | _Malformed
        if isinstance(entry, BufferedGap):
            attempt = entry.attempt
            delivery = entry.gap
        else:
            attempt = entry
            delivery = _decode(entry)

        if isinstance(delivery, _Malformed):  # dead-letter it, even if this call is cancelled
            await asyncio.shield(self.receiver.fail(attempt.task.id, attempt.token, delivery.reason, is_final=True))
            return None
        if self.receiver.stream is None or not self.is_assigned(attempt.token):
            return None

        try:
            is_started = await self.receiver.stream.start(attempt)
        except asyncio.CancelledError:  # leave the entry for the next call
            self.receiver.buffer.appendleft(entry)
            self.receiver.wakeup.set()
            raise
        if not is_started or not self.is_assigned(attempt.token):  # it may have been reassigned during the wait
            return None

        self.receiver.session.run_timeout = attempt.task.run_timeout_ms / 1000
        if isinstance(delivery, Message):  # a gap is never blamed for a failure
            self.receiver.handling_tokens = {delivery.token}
            self.is_start_stored = must_confirm(attempt)
        return delivery

    def raise_background_error(self) -> None:
        """Raise the error that has occurred in the background, if there is one."""
        error = self.receiver.background_error
        self.receiver.background_error = None
        if error is not None:
            self.receiver.handling_tokens = set()  # the messages being handled are not to blame
            raise error

    def raise_if_client_closed(self) -> None:
        """Raise `SessionExpired` if the client was closed."""
        self.receiver.session.raise_if_client_closed()

    # Acknowledging

    def is_assigned(self, token: int) -> bool:
        return token in self.receiver.assigned

    def mark_handled(self, token: int) -> None:
        """Record that a message's handler has succeeded, so that a later exception is not blamed on the message."""
        self.receiver.handling_tokens.discard(token)

    async def await_acknowledgement[T](self, tokens: list[int], call: Awaitable[T]) -> T:
        """Await `call`, an acknowledgement. If it is slow, ask the cluster to suspend these messages' run timeouts."""
        if self.receiver.stream is None or not self.receiver.session.run_timeout:
            return await call
        suspend_timeouts = partial(self.receiver.stream.beat, progress={}, stalled=tokens)
        timer = asyncio.get_running_loop().call_later(SLOW_ACK_SECONDS, suspend_timeouts)
        try:
            return await call
        finally:
            timer.cancel()


def _may_share_batch(attempt: TaskAttempt) -> bool:
    return attempt.number == 1 and not runs_at_most_once(attempt.task)


def _decode(attempt: TaskAttempt) -> Message | _Malformed:
    """Return the message, or the reason why it can never be handled.

    Messages are decoded on delivery, because decoded messages in the buffer would slow down the garbage collector.
    """
    try:
        return Message._of_attempt(attempt)
    except Exception as error:  # a malformed message must not stop the consumer
        return _Malformed(error_text(error))
