"""A subscription that many readers share: each message goes to one of them, and to another one if it is not done.

    async with client.consume("mail", topic="orders") as messages:
        async for message in messages:
            await messages.done(message, [txn.put("sent/7", "")])

A reader is a worker of the subscription's queue (tasks.py): a lease that is kept alive, and a stream of what it is
handed. `done` ends a message in one change with what the reader has made of it.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from math import inf
from types import TracebackType
from typing import Final, Self, TypedDict, final

import structlog

from kvstore.client import txn
from kvstore.client.errors import ClientError, NotFound, PreconditionFailed, RevisionError, SessionExpired, Unavailable
from kvstore.client.history import Time, nanoseconds
from kvstore.client.session import Session
from kvstore.client.tasks import TaskCalls
from kvstore.client.topics import TopicClient
from kvstore.client.types import Bytes, Change, Message, key_range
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
PRUNED: Final = "the history has forgotten it"


class SubscriptionOptions(TypedDict, total=False):
    range_end: Bytes | None
    prefix: bool
    topic: str
    from_revision: int
    from_time: Time | None
    only_new: bool
    retries: int
    backoff: float
    run_timeout: float


def subscription_request(
    name: str,
    key: Bytes,
    *,
    keep: bool,
    range_end: Bytes | None = None,
    prefix: bool = False,
    topic: str = "",
    from_revision: int | None = None,
    from_time: Time | None = None,
    only_new: bool = False,
    retries: int | None = None,
    backoff: float = 0,
    run_timeout: float = 0,
) -> pb.TaskSetSubscriptionRequest:
    """keep: leave one that is there as it is."""
    first, end = key_range(key, range_end, prefix, False) if key or prefix else (b"", b"")
    subscription = pb.Subscription(
        name=name,
        pattern=topic,
        key=first,
        range_end=end,
        retries=retries,
        backoff_ms=round(backoff * 1000),
        run_timeout_ms=round(run_timeout * 1000),
    )
    return pb.TaskSetSubscriptionRequest(
        subscription=subscription,
        from_revision=from_revision,
        from_time=nanoseconds(from_time),
        only_new=only_new,
        keep=keep,
    )


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A message that has failed too often: `client.tasks.retry(id)` has it read again, `cancel(id)` throws it away."""

    id: str
    key: bytes  # of the change
    attempts: int
    error: str  # of the last one
    message: Message | None  # None: the history has forgotten it, or its key has over 1,024 bytes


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
    """Client.consume makes it. Iterate over it once."""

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
        self._timeout = timeout  # seconds, for the beginning
        self._session = Session(client, ttl)
        self._assigned: dict[int, str] = {}  # by token: what was handed to us and is not settled
        self._acked: list[tuple[str, int]] = []  # id and token of what the cluster has yet to be told
        self._flushing: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        if self._request.subscription.key or self._request.subscription.pattern:
            await self._tasks.set_subscription(self._request)
        await self._open_session(self._timeout)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """What was not begun goes to others at once."""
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
            except (SessionExpired, NotFound):  # the cluster has not heard from us in time: others have what we had
                self._assigned = {}
                await self._session.__aexit__(None, None, None)
                await self._open_session(inf)

    async def _open_session(self, timeout: float) -> None:
        """A session, as soon as a member answers. Raises Unavailable after so many seconds."""
        loop = asyncio.get_running_loop()
        end = loop.time() + timeout
        while True:
            self._session = Session(self._client, self._ttl)
            try:
                await self._session.__aenter__()
                return
            except Unavailable:  # maybe there is a lease; it ends by itself
                if loop.time() >= end:
                    raise
            await asyncio.sleep(RETRY_SECONDS)

    async def _read(self) -> AsyncGenerator[Message, None]:
        """In this session. Raises SessionExpired at its end."""
        stream = aiter(self._tasks.work(self._session.lease, [QUEUE + self._request.subscription.name], self._prefetch))
        while True:
            response = await self._session.run(anext(stream))
            for attempt in response.attempts:
                if attempt.token in self._assigned:
                    continue  # after a new connection all that we hold comes again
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
        """End a message. The same transaction carries out the operations and makes the tasks, so that happens once.

        compares: what else has to hold.

        Returns False, and has done nothing, if that does not hold, or if the message is with others by now, since this
        reader took too long or was not heard of. `has` tells which.
        """
        request = txn.txn(compares, operations) if operations or compares else None
        while True:
            try:
                ended = await self._tasks.complete(message.task, message.token, txn=request, tasks=tasks)
                break
            except PreconditionFailed:
                self._assigned.pop(message.token, None)
                return False
            except Unavailable:  # only an answer tells whether it has happened, and the cluster knows a repetition
                await asyncio.sleep(RETRY_SECONDS)
        if ended.completed:
            self._assigned.pop(message.token, None)
        return ended.completed

    async def ack(self, message: Message) -> None:
        """End a message that writes nothing, without waiting for the cluster: many go in one request.

        If this reader dies at that moment, another one gets the message again.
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
                    log.warning("messages cannot be acknowledged; trying again", reason=error.message)
                    await asyncio.sleep(REFUSED_SECONDS)
                    continue
                del self._acked[: len(acked)]
                for _, token in acked:
                    self._assigned.pop(token, None)
        finally:
            self._flushing = None

    def has(self, message: Message) -> bool:
        """Whether the message is still this reader's, as far as it knows."""
        return message.token in self._assigned

    async def failed(self, message: Message, error: str, *, final: bool = False) -> None:
        """Have the message read again later, by any reader. After its last attempt it is parked.

        error: why, for whoever looks at what is parked.
        final: park it now.
        """
        await self._fail(message.task, message.token, error, is_final=final)

    async def _fail(self, id_: str, token: int, error: str, *, is_final: bool = False) -> None:
        self._assigned.pop(token, None)
        with suppress(PreconditionFailed, SessionExpired):  # others have it by now
            await self._session.retry(lambda: self._tasks.fail(id_, token, error, is_final=is_final))
