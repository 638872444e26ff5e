"""Holds the messages assigned to one consumer of a group, until they are acknowledged or have failed.

A background task reads the worker's stream into a buffer. A message's attempt starts only when the consumer takes it
from the buffer. So prefetched messages cannot time out, and a failure is attributed only to the message being handled.

Each message is a task in the group's queue, and a fencing token identifies its attempt. A *gap* stands for messages
that were pruned before the group read them.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable
from contextlib import AsyncExitStack, suppress
from functools import partial
from math import inf
from typing import Final, final

from kvstore.client.errors import NotFound, PreconditionFailed, SessionExpired, Unavailable
from kvstore.client.kv import KeysAndLeases
from kvstore.client.logs import Logger
from kvstore.client.tasks import TaskCalls
from kvstore.client.tasks.work import WorkStream, must_confirm
from kvstore.client.topics.failures import PRUNED, error_text
from kvstore.client.topics.gaps import PendingGap, gap_in
from kvstore.client.topics.options import OnGap
from kvstore.client.topics.session import SubscriptionSession
from kvstore.client.topics.throttling import T, until_admitted
from kvstore.client.types import Message
from kvstore.pb.tasks_pb2 import TaskAttempt, TaskWorkResponse

log = Logger(__name__)

RETRY_SECONDS: Final = 0.2
STALL_SECONDS: Final = 0.1  # an acknowledgement that takes longer than this is slow
_NO_TOKEN: Final = 0


@final
class Inbox:
    """The messages of one consumer, with its session and its stream."""

    def __init__(
        self, client: KeysAndLeases, tasks: TaskCalls, queue: str, prefetch: int, ttl: int, on_gap: OnGap | None
    ) -> None:
        self._client = client
        self._tasks = tasks
        self._queue = queue
        self._prefetch = prefetch
        self._ttl = ttl
        self._on_gap = on_gap
        self._session = SubscriptionSession(client, ttl)
        self._is_opened = False
        self._is_closed = False
        self._stream: WorkStream | None = None
        self._reading: asyncio.Task[None] | None = None
        self._has_connected = False
        # Maps fencing token to task ID, for each message that is not yet acknowledged or failed.
        self._assigned: dict[int, str] = {}
        # Prefetched messages and gaps. Some may have been reassigned to another consumer since they arrived.
        self._buffer: deque[tuple[TaskAttempt, PendingGap | None]] = deque()
        self._changed = asyncio.Event()
        self._handling_token = _NO_TOKEN  # the token of the message that the loop is handling
        # True while the handler is busy with an attempt that the cluster has cancelled. No new messages are accepted
        # meanwhile.
        self._is_stalled = False
        self._error: Exception | None = None  # a background error, which the consumer's loop raises
        self.is_start_stored = False  # whether the cluster has recorded the start of the last delivered message

    async def open(self, timeout: float) -> None:
        """Open a session as soon as a member responds. Raises Unavailable after `timeout` seconds."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while True:
            self._session = SubscriptionSession(self._client, self._ttl)
            try:
                await self._session.__aenter__()
                self._is_opened = True
                self._is_closed = False
                return
            except Unavailable:  # the failed call may have granted a lease, which is left to expire
                if loop.time() >= deadline or self._session._is_client_closed:
                    raise
            await asyncio.sleep(RETRY_SECONDS)

    async def close(self, failure: str) -> None:
        """Return all messages to the group. If `failure` is set, the message being handled fails with that error."""
        self._is_closed = True
        self._changed.set()
        async with AsyncExitStack() as stack:
            # Look the session up late, since the background task may still replace it.
            stack.push_async_callback(lambda: self._session.__aexit__(None, None, None))
            if self._reading is not None:
                self._reading.cancel()
                await asyncio.wait([self._reading])
            assigned = self._assigned
            self._assigned = {}
            returns = []
            for token, id_ in assigned.items():
                error = failure if token == self._handling_token else ""
                give_back = partial(self._tasks.fail, id_, token, error, is_released=not error, is_leaving=True)
                returns.append(until_admitted(give_back))
            # Errors are ignored: revoking the lease releases the messages too
            await asyncio.gather(*returns, return_exceptions=True)

    # The consumer's loop

    def poll(self) -> Message | None:
        """Return the next message if it can start without waiting. A blocking consumer calls this from its thread."""
        self._handling_token = _NO_TOKEN
        while not (self._is_stalled or self._error or self._session.needs_pause):
            try:
                attempt, gap = self._buffer.popleft()
            except IndexError:
                break
            must_wait = gap is not None or must_confirm(attempt)
            message = None if must_wait else _decode(attempt)
            if not isinstance(message, Message):  # leave it to `next`, which also dead-letters a malformed message
                self._buffer.appendleft((attempt, gap))
                break
            if message.token in self._assigned:  # otherwise it has been reassigned, and is dropped
                self._handling_token = message.token
                return message
        return None

    async def next(self) -> Message | PendingGap | None:
        """Wait for the next message or gap, and start its attempt. Returns None once the `with` block has ended.

        If the consumer raises while handling a message, the message counts as failed. This does not apply to a gap.
        """
        self._handling_token = _NO_TOKEN
        if not self._is_opened:
            raise RuntimeError("the consumer has not been entered; use it in a `with` block")

        while not self._is_closed:
            if self._session.needs_pause:  # the event loop has been blocked, or the lease may have expired
                await self._session.pause()
                continue
            self.check_client()
            self.check()
            self._keep_receiving()

            entry = None
            with suppress(IndexError):  # other threads or tasks may share the consumer
                entry = self._buffer.popleft()
            if entry is None:
                self._changed.clear()
                await self._changed.wait()
                continue

            item = await self._start(*entry)
            if item is not None:
                return item
        return None

    def _keep_receiving(self) -> None:
        """Start the background task if it is not running, and accept messages again after a stall."""
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._read_all())
        if self._is_stalled and self._stream is not None:
            self._is_stalled = False
            self._stream.set_capacity(self._prefetch)

    async def _start(self, attempt: TaskAttempt, gap: PendingGap | None) -> Message | PendingGap | None:
        """Start an attempt from the buffer. Returns None if its message is malformed or has been reassigned."""
        item = _decode(attempt) if gap is None else gap
        if isinstance(item, str):  # why the message is malformed
            await asyncio.shield(self.fail(attempt.task.id, attempt.token, item, is_final=True))
            return None
        if self._stream is None or not self.has(attempt.token):
            return None

        try:
            is_started = await self._stream.start(attempt)
        except asyncio.CancelledError:
            self._buffer.appendleft((attempt, gap))
            self._changed.set()
            raise
        if not is_started or not self.has(attempt.token):
            return None

        self._session.run_timeout = attempt.task.run_timeout_ms / 1000
        if isinstance(item, Message):
            self._handling_token = item.token
            self.is_start_stored = must_confirm(attempt)
        return item

    def check(self) -> None:
        """Raise the error that has occurred in the background, if there is one."""
        error = self._error
        self._error = None
        if error is not None:
            self._handling_token = _NO_TOKEN
            raise error

    def check_client(self) -> None:
        """Raise `SessionExpired` if the client was closed."""
        self._session._check_client()

    def interrupt(self, error: Exception) -> None:
        self._error = error
        self._changed.set()

    # Acknowledging and failing

    def has(self, token: int) -> bool:
        return token in self._assigned

    def handled(self, token: int) -> None:
        """Record that a message's handler has succeeded, so that a later exception is not blamed on the message."""
        if self._handling_token == token:
            self._handling_token = _NO_TOKEN

    async def settle(self, tokens: list[int], call: Awaitable[T]) -> T:
        """Await `call`, an acknowledgement. If it is slow, ask the cluster to suspend these messages' run timeouts."""
        if self._stream is None or not self._session.run_timeout:
            return await call
        suspend_timeouts = partial(self._stream.beat, progress={}, stalled=tokens)
        timer = asyncio.get_running_loop().call_later(STALL_SECONDS, suspend_timeouts)
        try:
            return await call
        finally:
            timer.cancel()

    def forget(self, token: int) -> None:
        self._assigned.pop(token, None)

    async def fail(
        self,
        id_: str,
        token: int,
        error: str = "",
        *,
        is_final: bool = False,
        is_released: bool = False,
        delay: float | None = None,
    ) -> None:
        self.forget(token)
        with suppress(PreconditionFailed, SessionExpired):  # the message was already reassigned
            await self._session.retry(
                lambda: self._tasks.fail(id_, token, error, is_final=is_final, is_released=is_released, delay=delay)
            )

    async def _pass_gap(self, attempt: TaskAttempt) -> None:
        with suppress(SessionExpired):  # if the session has expired, another consumer gets the gap again
            await self._session.retry(lambda: self._tasks.complete_many([(attempt.task.id, attempt.token)]))
        self.forget(attempt.token)

    # The background task

    async def _read_all(self) -> None:
        """Read the worker's stream, and continue with a new session whenever the lease has expired."""
        try:
            while True:
                with suppress(SessionExpired, NotFound):
                    await self._session.run(self._read())
                self._assigned = {}  # the lease has expired, so these messages were reassigned
                await self._session.__aexit__(None, None, None)
                await self.open(timeout=inf)
        except Exception as error:  # raised in the consumer's loop
            if not self._session._is_client_closed:
                self.interrupt(error)
        finally:
            if self._session._is_client_closed:
                self._changed.set()

    async def _read(self) -> None:
        capacity = 0 if self._is_stalled else self._prefetch
        stream = self._stream = self._tasks.work(self._session.lease, [self._queue], capacity, reports_starts=True)
        async for response in stream:
            await self._receive(stream, response)
            self._changed.set()

    async def _receive(self, stream: WorkStream, response: TaskWorkResponse) -> None:
        if response.is_missing and self._has_connected:  # the group may have been deleted between two connections
            log.warning("the consumer's group does not exist; waiting until it is created", queue=self._queue)
        self._has_connected = True
        if response.is_deleted:
            self.interrupt(NotFound("the subscription has been deleted"))

        for attempt in response.attempts:
            if attempt.token not in self._assigned:  # assignments are resent after a reconnect
                self._assigned[attempt.token] = attempt.task.id
                if attempt.HasField("change"):
                    self._buffer.append((attempt, None))
                elif (gap := gap_in(attempt)) is not None:
                    self._buffer.append((attempt, PendingGap(gap, self._on_gap, partial(self._pass_gap, attempt))))
                else:
                    log.warning("dead-lettering a message", id=attempt.task.id, reason=PRUNED)
                    await self.fail(attempt.task.id, attempt.token, PRUNED, is_final=True)

        for token in response.cancelled:
            if token == self._handling_token:
                self._is_stalled = True
                stream.set_capacity(0)
            if token in self._assigned:
                await self.fail(self._assigned[token], token, "cancelled")
        if self._is_stalled:
            await self._release_prefetched()

    async def _release_prefetched(self) -> None:
        """Return the buffered messages to the group, so that they do not wait for a stalled handler."""
        waiting = [attempt for attempt, _ in list(self._buffer) if self.has(attempt.token)]
        for attempt in waiting:
            self.forget(attempt.token)
        await asyncio.gather(*[self.fail(attempt.task.id, attempt.token, is_released=True) for attempt in waiting])


def _decode(attempt: TaskAttempt) -> Message | str:
    """Return the message, or the reason why it can never be handled.

    Messages are decoded on delivery, because decoded messages in the buffer would slow down the garbage collector.
    """
    try:
        return Message._of_attempt(attempt)
    except Exception as error:  # a malformed message must not stop the consumer
        return error_text(error)
