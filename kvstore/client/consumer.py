"""Consumer groups: each message is assigned to one consumer, and reassigned if that consumer does not acknowledge it.

    async with client.consume("mail", topic="orders") as messages:
        async for message in messages:
            await messages.done(message, [txn.put("sent/7", "")])

A consumer is a worker on the group's task queue (tasks.py): it keeps a lease alive and reads a stream of assignments.
`done` acknowledges a message in the same transaction as the consumer's writes.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from math import inf
from types import TracebackType
from typing import Final, Self, final

import structlog

from kvstore.client import txn
from kvstore.client.errors import ClientError, NotFound, PreconditionFailed, RevisionError, SessionExpired, Unavailable
from kvstore.client.session import Session
from kvstore.client.subscription_options import SubscriptionOptions as SubscriptionOptions
from kvstore.client.subscription_options import subscription_request as subscription_request
from kvstore.client.tasks import TaskCalls
from kvstore.client.topics import TopicClient
from kvstore.client.types import Change, Message
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.rpc_pb2 import Compare
from kvstore.pb.tasks_pb2 import Task

log = structlog.get_logger(__name__)

QUEUE: Final = SUBSCRIPTION_QUEUE
PREFETCH: Final = 10
RETRY_SECONDS: Final = 0.2
REFUSED_SECONDS: Final = 1.0
ACKS_MAX: Final = 500  # in one request
PRUNED: Final = "the message was pruned from the history"


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A dead-lettered message. `client.tasks.retry(id)` redelivers it, and `client.tasks.cancel(id)` discards it."""

    id: str
    key: bytes  # the full key of the change
    attempts: int
    error: str  # the error of the last attempt
    message: Message | None  # None if the message was pruned or its key is longer than 1,024 bytes


async def dead_letters(client: TopicClient, tasks: TaskCalls, name: str) -> AsyncGenerator[DeadLetter, None]:
    after = ""
    while True:
        page, after = await tasks.find(QUEUE + name, "failed", after=after)
        for one in page:
            revision, _, sub = one.id.rpartition("/")[2].partition(".")
            found = None
            with suppress(RevisionError):
                async for change in client.history(one.payload, from_revision=int(revision), to_revision=int(revision)):
                    found = Message.of(change) if change.sub == int(sub) else found
            yield DeadLetter(one.id, one.payload, one.attempt, one.error, found)
        if not after:
            return


Parked = DeadLetter  # the former name
parked = dead_letters  # the former name


@final
class Consumer:
    """A consumer in a consumer group, returned by `Client.consume`. Iterate over it once to receive each `Message`.

    Leaving the block releases all unacknowledged messages without counting an attempt, even if an exception ends the
    block. Call `failed` to count a failure.
    """

    def __init__(
        self,
        client: TopicClient,
        task_calls: TaskCalls,
        request: pb.TaskSetSubscriptionRequest,
        prefetch: int,
        ttl: int,
        timeout: float,
    ) -> None:
        self._client = client
        self._tasks = task_calls
        self._request = request
        self._prefetch = prefetch
        self._ttl = ttl
        self._timeout = timeout  # seconds to wait when entering and exiting
        self._session = Session(client, ttl)
        self._assigned: dict[int, str] = {}  # task ids of unacknowledged messages, by fencing token
        self._acked: list[tuple[str, int]] = []  # id and token of acknowledgements not yet sent
        self._flushing: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        if self._request.subscription.key or self._request.subscription.pattern:
            await self._tasks.set_subscription(self._request)
        await self._open_session(self._timeout)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Send pending acknowledgements, and release the other messages to the group."""
        if self._flushing is not None:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._flushing, self._timeout)
        assigned, self._assigned = self._assigned, {}
        with suppress(ClientError):
            await asyncio.gather(
                *[self._tasks.fail(id_, token, is_released=True, is_leaving=True) for token, id_ in assigned.items()]
            )
        await self._session.__aexit__(kind, error, traceback)

    async def __aiter__(self) -> AsyncIterator[Message]:
        while True:
            try:
                async with aclosing(self._read()) as messages:
                    async for message in messages:
                        yield message
            except (SessionExpired, NotFound):  # the lease expired, so our messages were reassigned
                self._assigned = {}
                await self._session.__aexit__(None, None, None)
                await self._open_session(inf)

    async def _open_session(self, timeout: float) -> None:
        """Open a session as soon as a member responds. Raises Unavailable after `timeout` seconds."""
        loop = asyncio.get_running_loop()
        end = loop.time() + timeout
        while True:
            self._session = Session(self._client, self._ttl)
            try:
                await self._session.__aenter__()
                return
            except Unavailable:  # if a lease was granted, it will expire
                if loop.time() >= end:
                    raise
            await asyncio.sleep(RETRY_SECONDS)

    async def _read(self) -> AsyncGenerator[Message, None]:
        """Yield the messages assigned to the current session. Raises SessionExpired when the session is lost."""
        stream = aiter(self._tasks.work(self._session.lease, [QUEUE + self._request.subscription.name], self._prefetch))
        while True:
            response = await self._session.run(anext(stream))
            for attempt in response.attempts:
                if attempt.token in self._assigned:
                    continue  # assignments are resent after a reconnect
                self._assigned[attempt.token] = attempt.task.id
                if attempt.HasField("change"):
                    yield Message.of(Change.of(attempt.change), attempt.number, attempt.task.id, attempt.token)
                else:
                    await self._fail(attempt.task.id, attempt.token, PRUNED, is_final=True)
            for token in response.cancelled:
                if token in self._assigned:
                    await self._fail(self._assigned[token], token, "cancelled")

    async def done(
        self,
        message: Message,
        operations: Sequence[txn.Request] = (),
        compares: Sequence[Compare] = (),
        tasks: Sequence[Task] = (),
    ) -> bool:
        """Acknowledge a message atomically with `operations` and `tasks`, which are committed exactly once.

        compares: additional conditions for the transaction.

        Returns False and commits nothing if a condition is false, or if the message was reassigned because this
        consumer was too slow or unreachable. Use `has` to tell the two cases apart.
        """
        request = txn.txn(compares, operations) if operations or compares else None
        while True:
            try:
                outcome = await self._tasks.complete(message.task, message.token, txn=request, tasks=tasks)
                break
            except PreconditionFailed:
                self._assigned.pop(message.token, None)
                return False
            except Unavailable:  # the outcome is unknown, and retrying is idempotent
                await asyncio.sleep(RETRY_SECONDS)
        if outcome.completed:
            self._assigned.pop(message.token, None)
        return outcome.completed

    async def ack(self, message: Message) -> None:
        """Acknowledge a message without writes and without waiting for the cluster. Acknowledgements are batched.

        If this consumer crashes before the batch is sent, the message is redelivered.
        """
        self._acked.append((message.task, message.token))
        if self._flushing is None:
            self._flushing = asyncio.create_task(self._flush_acks())

    async def _flush_acks(self) -> None:
        try:
            while acked := self._acked[:ACKS_MAX]:
                try:
                    await self._tasks.complete_many(acked)
                except ClientError as error:
                    log.warning("could not acknowledge messages; retrying", reason=error.message)
                    await asyncio.sleep(REFUSED_SECONDS)
                    continue
                del self._acked[: len(acked)]
                for _, token in acked:
                    self._assigned.pop(token, None)
        finally:
            self._flushing = None

    def has(self, message: Message) -> bool:
        """Return whether the message is still assigned to this consumer, as far as the consumer knows."""
        return message.token in self._assigned

    async def failed(self, message: Message, error: str, *, final: bool = False) -> None:
        """Report a failure. The message is retried after a backoff, or dead-lettered if this was its last attempt.

        error: the reason, which is shown with the dead letter.
        final: dead-letter the message now.
        """
        await self._fail(message.task, message.token, error, is_final=final)

    async def _fail(self, id_: str, token: int, error: str, *, is_final: bool = False) -> None:
        self._assigned.pop(token, None)
        with suppress(PreconditionFailed, SessionExpired):  # the message was already reassigned
            await self._session.retry(lambda: self._tasks.fail(id_, token, error, is_final=is_final))
