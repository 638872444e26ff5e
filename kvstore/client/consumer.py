"""Consumer groups: each message is assigned to one consumer, and reassigned if that consumer does not acknowledge it.

    async with client.consume("mail", topic="orders") as messages:
        async for message in messages:
            await messages.done(message, [txn.put("sent/7", "")])

A consumer is a worker on the group's task queue (inbox.py).
`done` acknowledges a message in the same transaction as the consumer's writes.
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
from kvstore.client.errors import StaleAttempt
from kvstore.client.kv import KeysAndLeases
from kvstore.client.logs import warn
from kvstore.client.tasks import Completed, TaskCalls
from kvstore.client.topics.acks import AckBatcher, RecentAcks
from kvstore.client.topics.dead_letters import DeadLetter, dead_letters
from kvstore.client.topics.failures import ALREADY_DONE, FAILED_TOO_LATE, count_and_log_failure, error_text, failure_of
from kvstore.client.topics.gaps import PendingGap
from kvstore.client.topics.inbox import Inbox
from kvstore.client.topics.options import PREFETCH, OnGap, SubscriptionOptions, check_on_gap, subscription_request
from kvstore.client.topics.spans import ConsumerSpans
from kvstore.client.topics.throttling import retry_rate_limited
from kvstore.client.types import Message
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.rpc_pb2 import Compare
from kvstore.pb.tasks_pb2 import Task

__all__ = [
    "PREFETCH",
    "Consumer",
    "DeadLetter",
    "Parked",
    "SubscriptionOptions",
    "dead_letters",
    "parked",
    "subscription_request",
]

REMEMBERED_SECONDS: Final = 60.0  # how long the cluster recognizes a repeated `done`
RETRY_SECONDS: Final = 0.2

Parked = DeadLetter  # the former name
parked = dead_letters  # the former name


def _may_be_forgotten(sent_at: float | None) -> bool:
    """Return whether a `done` was sent so long ago that the cluster would no longer recognize its retry."""
    return sent_at is not None and time.monotonic() - sent_at > REMEMBERED_SECONDS


@final
class Consumer:
    """A consumer in a consumer group, returned by `Client.consume`. Iterate over it once to receive each `Message`.

    If an exception ends the `with` block, the message being handled counts as failed. All other unacknowledged messages
    are released without counting an attempt.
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
            item = self._poll() or await self._next()  # wait only if no message is ready
            if item is None:
                return
            if isinstance(item, PendingGap):  # unread messages have been pruned
                await item.report()
            else:
                yield item

    def _poll(self) -> Message | None:
        return self._inbox.poll()

    async def _next(self) -> Message | PendingGap | None:
        message = await self._inbox.next()
        # The cluster stores the start of an attempt if a timeout or the count of attempts depends on it. A crash then
        # counts as a failure. So send the pending acknowledgements first, or handled messages would share the blame.
        if self._inbox.is_start_stored:
            await self._ack_batcher.flush()
        return message

    async def done(
        self,
        message: Message,
        operations: Sequence[txn.Operation] = (),
        compares: Sequence[Compare] = (),
        tasks: Sequence[Task] = (),
    ) -> bool:
        """Acknowledge a message atomically with `operations` and `tasks`, which are committed exactly once.

        compares: additional conditions for the transaction.

        Returns False and commits nothing if a condition is false, or if the message was reassigned because this
        consumer was too slow or unreachable. Use `has` to tell the two cases apart. A refused operation raises as in
        `Client.txn`, and the message stays with this consumer. If a response was lost and the outage has lasted over
        a minute, the cluster no longer knows whether this call has committed; it then warns and returns False.
        """
        writes, tasks = split_tasks(operations, tasks)
        transaction = txn.txn(compares, writes) if writes or compares else None
        encoded_effects = [operation.SerializeToString() for operation in (*writes, *tasks)]
        # For a message that this consumer no longer has, `done` can succeed only by repeating an acknowledgement.
        is_repeat = not self.has(message)

        complete = partial(self._tasks.complete, message.task, message.token, txn=transaction, tasks=tasks)
        is_committed = await self._complete_with_retries(message, complete, has_effects=bool(encoded_effects))
        if is_committed:
            self._inbox.receiver.forget(message.token)
            self._remember_done(message, encoded_effects, is_repeat=is_repeat)
        return is_committed

    async def _complete_with_retries(
        self, message: Message, complete: Callable[[], Awaitable[Completed]], *, has_effects: bool
    ) -> bool:
        """Call `complete`, which is idempotent, until the cluster responds. Returns whether it has committed."""
        complete = keeping_keys(complete)
        failures = 0  # decides which failures are logged
        uncertain_since: float | None = None  # the start time of the first request whose response was lost
        while True:
            began = time.monotonic()
            try:
                outcome = await self._inbox.await_acknowledgement([message.token], retry_rate_limited(complete))
                return outcome.completed
            except StaleAttempt:  # the message is no longer assigned to this consumer
                self._inbox.receiver.forget(message.token)
                if has_effects and _may_be_forgotten(uncertain_since):
                    warn("`done` returns False, but may have committed before an outage of over a minute")
                return False
            except OUTAGE_ERRORS as error:
                self._inbox.raise_if_client_closed()
                if error.outcome_unknown and uncertain_since is None:
                    uncertain_since = began
                failures = count_and_log_failure(failures, self._request.subscription.name, error)
                await asyncio.sleep(RETRY_SECONDS)

    def _remember_done(self, message: Message, encoded_effects: list[bytes], *, is_repeat: bool) -> None:
        """Record a successful `done`. Warn if it repeats one with other writes, which the cluster has then ignored."""
        self._recent_acks.tokens.append(message.token)
        digest = hash((message.token, *encoded_effects))
        if not is_repeat:
            self._recent_acks.done_digests.append(digest)
        elif encoded_effects and digest not in self._recent_acks.done_digests:
            warn(ALREADY_DONE)

    async def ack(self, message: Message) -> None:
        """Acknowledge a message without writes and without waiting for the cluster. Acknowledgements are batched.

        If this consumer crashes before the batch is sent, the message is redelivered. If the cluster rejects a batch
        permanently, the error is raised by the next `ack`, the next iteration, or the end of the `with` block.
        """
        self._inbox.raise_background_error()
        self._inbox.mark_handled(message.token)
        self._ack_batcher.add(message)

    def has(self, message: Message) -> bool:
        """Return whether the message is still assigned to this consumer, as far as the consumer knows."""
        return self._inbox.is_assigned(message.token)

    async def failed(
        self, message: Message, error: str | BaseException, *, final: bool = False, delay: Duration | None = None
    ) -> None:
        """Report a failure. The message is retried after a backoff, or dead-lettered if this was its last attempt.

        error: the reason, as text or an exception, which is shown with the dead letter.
        final: dead-letter the message now.
        delay: the time until the next attempt, instead of the backoff.
        """
        wait = None if delay is None else duration_ms("delay", delay) / 1000
        is_acknowledged = not self.has(message) and message.token in self._recent_acks.tokens
        if is_acknowledged or self._ack_batcher.is_pending(message):
            warn(FAILED_TOO_LATE)
            return  # a failure report could overtake the batched acknowledgement
        self._spans.failed(message, error)
        await self._inbox.receiver.fail(message.task, message.token, error_text(error), is_final=final, delay=wait)
