"""Consumer groups: each message is assigned to one consumer, and reassigned if that consumer does not acknowledge it.

    async with client.consume("mail", topic="orders") as messages:
        async for message in messages:
            await messages.done(message, [txn.put("sent/7", "")])

A consumer is a worker on the group's task queue (inbox.py).
`done` acknowledges a message, or a batch of them, in the same transaction as the consumer's writes.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from types import TracebackType
from typing import Final, Self, final

from kvstore.client import txn
from kvstore.client.calls.kept_keys import keeping_keys
from kvstore.client.calls.retry_rules import OUTAGE_ERRORS
from kvstore.client.commits import split_tasks
from kvstore.client.durations import Duration, InvalidOption, duration_ms
from kvstore.client.errors import ClientError, StaleAttempt, Unavailable
from kvstore.client.kv import KeysAndLeases
from kvstore.client.task_ids import new_id
from kvstore.client.tasks import Completed, TaskCalls
from kvstore.client.topics.acks import AckBatcher, RecentAcks
from kvstore.client.topics.dead_letters import DeadLetter
from kvstore.client.topics.failures import ALREADY_DONE, FAILED_TOO_LATE, count_and_log_failure, error_text, failure_of
from kvstore.client.topics.gaps import PendingGap
from kvstore.client.topics.inbox import Inbox
from kvstore.client.topics.options import OnGap, check_on_gap
from kvstore.client.topics.spans import ConsumerSpans
from kvstore.client.topics.throttling import retry_rate_limited
from kvstore.client.types import Message
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.rpc_pb2 import Compare
from kvstore.pb.tasks_pb2 import Task

__all__ = ["Consumer", "DeadLetter"]

REMEMBERED_SECONDS: Final = 60.0  # how long the cluster recognizes a repeated `done`
RETRY_SECONDS: Final = 0.2


def _may_be_forgotten(sent_at: float | None) -> bool:
    """Return whether a `done` was sent so long ago that the cluster would no longer recognize its retry."""
    return sent_at is not None and time.monotonic() - sent_at > REMEMBERED_SECONDS


def _as_batch(message: Message | Sequence[Message]) -> list[Message]:
    return [message] if isinstance(message, Message) else list(message)


@final
class Consumer:
    """A consumer in a consumer group, returned by `Client.consume`. Iterate over it once to receive each `Message`.

    If an exception ends the `with` block, the message or batch being handled counts as failed. All other unacknowledged
    messages are released without counting an attempt.

    `done`, `ack`, `has` and `failed` take one message or a list of them.

    The following also holds for an ordered `Subscription`.

    `KeyboardInterrupt`, cancellation, `Unavailable`, `SessionExpired`, `RateLimited`, `NoSpace` and `sys.exit` with a
    code of 0 or above 128 count against no message when they leave the block. Waiting out a rate limit costs no attempt
    either. `failed` raises `ValueError` for a message that is already acknowledged.

    A handler may block its event loop: a background thread then renews the lease, unless the client has a
    `make_channel`. After `run_timeout`, or five minutes without one, the handler counts as hung, and its lease is left
    to expire. A `SyncClient` renews the lease however long its handler takes.

    To limit the wait for a message, use `await asyncio.wait_for(anext(aiter(messages)), seconds)`. If another thread or
    a signal handler closes the client, the loop, or a `done` that is waiting, raises `SessionExpired`. That `done` may
    still have been committed. When the block ends, so do its loops in other threads.
    """

    def __init__(
        self,
        client: KeysAndLeases,
        task_calls: TaskCalls,
        request: pb.TaskSetSubscriptionRequest,
        prefetch: int,
        ttl: int,
        timeout: float,
        on_gap: OnGap | None = None,
    ) -> None:
        check_on_gap(on_gap)
        if not isinstance(prefetch, int) or prefetch < 1:
            raise InvalidOption(f"prefetch must be a whole number of at least 1, not {prefetch!r}")

        self._tasks = task_calls
        self._request = request
        self._prefetch = prefetch
        self._timeout = timeout  # seconds to wait when entering and exiting
        queue = SUBSCRIPTION_QUEUE + request.subscription.name
        self._inbox = Inbox(client, task_calls, queue, prefetch, ttl, on_gap)
        self._recent_acks = RecentAcks()
        self._ack_batcher = AckBatcher(task_calls, self._inbox, self._recent_acks)
        self._spans = ConsumerSpans("messaging.consumer.group.name", request.subscription.name)

    async def __aenter__(self) -> Self:
        has_source = self._request.subscription.key or self._request.subscription.pattern
        if has_source:  # without keys or a topic, the consumer can only join a group that exists
            await retry_rate_limited(partial(self._tasks.set_subscription, self._request))
        await self._inbox.open(self._timeout)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Send pending acknowledgements, and return the other messages to the group."""
        self._spans.close(error)
        await self._ack_batcher.close(self._timeout)
        await self._inbox.close(failure_of(error))
        if error is None:
            self._inbox.raise_background_error()

    def __aiter__(self) -> AsyncIterator[Message]:
        return self._spans.around_async(self._messages())

    async def _messages(self) -> AsyncIterator[Message]:
        while True:
            item = self._inbox.poll() or await self._next()  # wait only if no message is ready
            if item is None:
                return
            if isinstance(item, PendingGap):  # unread messages have been pruned
                await item.report()
            else:
                yield item

    async def _next(self) -> Message | PendingGap | None:
        message = await self._inbox.next()
        await self._flush_before_stored_start()
        return message

    async def _flush_before_stored_start(self) -> None:
        # The cluster stores the start of an attempt if a timeout or the count of attempts depends on it. A crash then
        # counts as a failure. So send the pending acknowledgements first, or handled messages would share the blame.
        if self._inbox.is_start_stored:
            await self._ack_batcher.flush()

    def batches(self, size: int) -> AsyncIterator[list[Message]]:
        """Iterate over lists of the messages that have arrived, to commit each list with one `done`.

        size: the maximum number of messages in a list. It cannot exceed `prefetch`.

        A batch has at most one message of each key. A message that has failed before comes in a batch of its own.

        A message shares a batch only if it has a retry left, so with `retries=0` every batch has one message. You can
        report one message of a batch as `failed`, and commit the others. It does not wait for a batch to fill.
        """
        self._check_batch_size(size)
        return self._spans.around_async(self._batches(size))

    def _check_batch_size(self, size: int) -> None:
        if not isinstance(size, int) or not 1 <= size <= self._prefetch:
            raise InvalidOption(
                f"the size of a batch must be a whole number from 1 to prefetch ({self._prefetch}), not {size!r}"
            )

    async def _batches(self, size: int) -> AsyncIterator[list[Message]]:
        while (item := await self._next_batch(size)) is not None:
            if isinstance(item, PendingGap):
                await item.report()
            else:
                yield item

    async def _next_batch(self, size: int) -> list[Message] | PendingGap | None:
        batch = await self._inbox.next_batch(size)
        await self._flush_before_stored_start()
        return batch

    async def done(
        self,
        message: Message | Sequence[Message],
        operations: Sequence[txn.Operation] = (),
        compares: Sequence[Compare] = (),
        tasks: Sequence[Task] = (),
    ) -> bool:
        """Acknowledge a message atomically with `operations` and `tasks`, which are committed exactly once.

        compares: additional conditions for the transaction.

        Returns False and commits nothing if a condition is false, or if the message was reassigned because this
        consumer was too slow or unreachable. Use `has` to tell the two cases apart. A refused operation raises as in
        `Client.txn`, and the message stays with this consumer. If a response was lost and the outage has lasted over
        a minute, the cluster no longer knows whether this call has committed; it then raises `Unavailable`
        with `outcome_unknown`.

        Of a list, all messages are acknowledged or none. If one was reassigned, the others return to the group too.

        They lose no attempt by that. If a condition is false, the consumer keeps them.

        A second `done` of the same message or list counts as a retry: it returns True, or False after a minute. With
        other operations or tasks, it raises `ValueError`.
        """
        batch = _as_batch(message)
        writes, tasks = split_tasks(operations, tasks)
        if not batch:
            if writes or tasks or compares:
                raise InvalidOption("`done` needs at least one message to commit a transaction exactly once")
            return True

        transaction = txn.txn(compares, writes) if writes or compares else None
        for task in tasks:
            task.id = task.id or new_id()  # sending would do so, and a repeated call would then seem to differ
        encoded_effects = [operation.SerializeToString() for operation in (*writes, *tasks)]
        tokens = [item.token for item in batch]
        digest = hash((*tokens, *encoded_effects))
        # The cluster would take another `done` for a retry of the first one, and ignore its writes.
        earlier_digests = {self._recent_acks.digests.get(token) for token in tokens} - {None}
        if encoded_effects and earlier_digests - {digest}:
            raise ValueError(ALREADY_DONE)
        # For a message that this consumer no longer has, `done` can succeed only by repeating an acknowledgement.
        is_forgotten = not earlier_digests and not self.has(batch)
        unsent = [token for token in tokens if token not in self._recent_acks.digests]
        for token in unsent:
            self._recent_acks.note_sent(token, digest)

        first, *others = batch
        acks = [(other.task, other.token) for other in others]
        complete = partial(self._tasks.complete, first.task, first.token, txn=transaction, tasks=tasks, acks=acks)
        try:
            is_committed = await self._complete_with_retries(tokens, complete, has_effects=bool(encoded_effects))
        except ClientError as error:
            if not error.outcome_unknown:
                self._recent_acks.note_refused(unsent)
            raise
        if not is_committed:
            self._recent_acks.note_refused(unsent)
            return False
        if is_forgotten and encoded_effects:
            self._recent_acks.note_refused(unsent)
            raise ValueError(ALREADY_DONE)

        for token in tokens:
            self._inbox.receiver.forget(token)
        self._recent_acks.tokens.extend(tokens)
        return True

    async def _complete_with_retries(
        self, tokens: list[int], complete: Callable[[], Awaitable[Completed]], *, has_effects: bool
    ) -> bool:
        """Call `complete`, which is idempotent, until the cluster responds. Returns whether it has committed."""
        complete = keeping_keys(complete)
        failures = 0  # decides which failures are logged
        uncertain_since: float | None = None  # the start time of the first request whose response was lost
        while True:
            began = time.monotonic()
            try:
                outcome = await self._inbox.await_acknowledgement(tokens, retry_rate_limited(complete))
                return outcome.completed
            except StaleAttempt:  # a message is no longer assigned to this consumer
                await self._give_up(tokens)
                if has_effects and _may_be_forgotten(uncertain_since):
                    reason = "`done` may have committed before an outage of over a minute"
                    raise Unavailable(reason, outcome_unknown=True) from None
                return False
            except OUTAGE_ERRORS as error:
                self._inbox.raise_if_client_closed()
                if error.outcome_unknown and uncertain_since is None:
                    uncertain_since = began
                failures = count_and_log_failure(failures, self._request.subscription.name, error)
                await asyncio.sleep(RETRY_SECONDS)

    async def _give_up(self, tokens: list[int]) -> None:
        """Drop messages of which one is stale. The cluster does not say which, so a batch is released as a whole."""
        if len(tokens) == 1:
            self._inbox.receiver.forget(tokens[0])
        else:
            await asyncio.shield(self._inbox.receiver.release(tokens))

    async def ack(self, message: Message | Sequence[Message]) -> None:
        """Acknowledge a message without writes and without waiting for the cluster. Acknowledgements are batched.

        If this consumer crashes before the batch is sent, the message is redelivered. If the cluster rejects a batch
        permanently, the error is raised by the next `ack`, the next iteration, or the end of the `with` block.

        An acknowledgement that arrives after its message was reassigned is ignored.
        """
        self._inbox.raise_background_error()
        for item in _as_batch(message):
            self._inbox.mark_handled(item.token)
            self._ack_batcher.add(item)

    def has(self, message: Message | Sequence[Message]) -> bool:
        """Return whether each message is still assigned to this consumer, as far as the consumer knows."""
        return all(self._inbox.is_assigned(item.token) for item in _as_batch(message))

    async def failed(
        self,
        message: Message | Sequence[Message],
        error: str | BaseException,
        *,
        final: bool = False,
        delay: Duration | None = None,
    ) -> None:
        """Report a failure. The message is retried after a backoff, or dead-lettered if this was its last attempt.

        error: the reason, as text or an exception, which is shown with the dead letter.
        final: dead-letter the message now.
        delay: the time until the next attempt, instead of the backoff.
        """
        wait = None if delay is None else duration_ms("delay", delay) / 1000
        batch = _as_batch(message)
        # A failure report could overtake an acknowledgement that waits to be sent.
        failing = [item for item in batch if not self._is_acknowledged(item)]
        if failing:
            self._spans.failed(message, error)
            fail = partial(self._inbox.receiver.fail, error=error_text(error), is_final=final, delay=wait)
            await asyncio.gather(*[fail(item.task, item.token) for item in failing])
        if len(failing) < len(batch):
            raise ValueError(FAILED_TOO_LATE)

    def _is_acknowledged(self, message: Message) -> bool:
        is_confirmed = not self.has(message) and message.token in self._recent_acks.tokens
        return is_confirmed or self._ack_batcher.is_pending(message)
