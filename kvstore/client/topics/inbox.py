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
from typing import Final, NamedTuple, final

from kvstore.client.errors import NotFound, PreconditionFailed, SessionExpired, Unavailable
from kvstore.client.kv import KeysAndLeases
from kvstore.client.logs import Logger
from kvstore.client.tasks import TaskCalls
from kvstore.client.tasks.work import WorkStream, must_confirm
from kvstore.client.topics.failures import PRUNED, error_text
from kvstore.client.topics.gaps import PendingGap, gap_in
from kvstore.client.topics.options import OnGap
from kvstore.client.topics.session import SubscriptionSession
from kvstore.client.topics.throttling import T, retry_rate_limited
from kvstore.client.types import Message
from kvstore.pb.tasks_pb2 import TaskAttempt, TaskWorkResponse

log = Logger(__name__)

RETRY_SECONDS: Final = 0.2
SLOW_ACK_SECONDS: Final = 0.1  # an acknowledgement that takes longer than this is slow
_NO_TOKEN: Final = 0


class _Malformed(NamedTuple):
    """A message that cannot be decoded."""

    reason: str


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
        self._receiver: asyncio.Task[None] | None = None
        self._has_connected = False
        # Maps fencing token to task ID, for each message that is not yet acknowledged or failed.
        self._assigned: dict[int, str] = {}
        # Prefetched messages and gaps. Some may have been reassigned to another consumer since they arrived.
        self._buffer: deque[tuple[TaskAttempt, PendingGap | None]] = deque()
        self._wakeup = asyncio.Event()
        self._handling_token = _NO_TOKEN  # the token of the message that the loop is handling
        # The handler is still busy with an attempt that the cluster has cancelled, as after a run timeout. Until the
        # handler returns, this consumer accepts no messages, so that the other consumers get them.
        self._is_handler_stuck = False
        self._background_error: Exception | None = None  # a background error, which the consumer's loop raises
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
        self._wakeup.set()
        async with AsyncExitStack() as stack:
            # The lambda reads `_session` only at exit, because the background task may still replace the session.
            stack.push_async_callback(lambda: self._session.__aexit__(None, None, None))
            if self._receiver is not None:
                self._receiver.cancel()
                await asyncio.wait([self._receiver])
            await self._return_assigned(failure)

    async def _return_assigned(self, failure: str) -> None:
        assigned = self._assigned
        self._assigned = {}
        requests = []
        for token, id_ in assigned.items():
            if failure and token == self._handling_token:
                give_back = partial(self._tasks.fail, id_, token, failure, is_released=False, is_leaving=True)
            else:  # releasing a message does not count as an attempt
                give_back = partial(self._tasks.fail, id_, token, "", is_released=True, is_leaving=True)
            requests.append(retry_rate_limited(give_back))
        # Errors are ignored, since revoking the lease releases the messages too.
        await asyncio.gather(*requests, return_exceptions=True)

    # The consumer's loop

    def poll(self) -> Message | None:
        """Return the next message if it can start without waiting. A blocking consumer calls this from its thread."""
        self._handling_token = _NO_TOKEN
        while not (self._is_handler_stuck or self._background_error or self._session.needs_pause):
            try:
                attempt, gap = self._buffer.popleft()
            except IndexError:
                break
            # Reporting a gap needs the event loop. So does an attempt whose start the cluster must record first.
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
            self.raise_if_client_closed()
            self.raise_background_error()
            self._keep_receiving()

            entry = None
            with suppress(IndexError):  # other threads or tasks may share the consumer
                entry = self._buffer.popleft()
            if entry is None:
                self._wakeup.clear()
                await self._wakeup.wait()
                continue

            delivery = await self._start(*entry)
            if delivery is not None:
                return delivery
        return None

    def _keep_receiving(self) -> None:
        """Start the background task if it is not running, and accept messages again if the handler was stuck."""
        if self._receiver is None or self._receiver.done():
            self._receiver = asyncio.create_task(self._receive_forever())
        if self._is_handler_stuck and self._stream is not None:
            self._is_handler_stuck = False
            self._stream.set_capacity(self._prefetch)

    async def _start(self, attempt: TaskAttempt, gap: PendingGap | None) -> Message | PendingGap | None:
        """Start an attempt from the buffer. Returns None if its message is malformed or has been reassigned."""
        delivery = _decode(attempt) if gap is None else gap
        if isinstance(delivery, _Malformed):
            await asyncio.shield(self.fail(attempt.task.id, attempt.token, delivery.reason, is_final=True))
            return None
        if self._stream is None or not self.is_assigned(attempt.token):
            return None

        try:
            is_started = await self._stream.start(attempt)
        except asyncio.CancelledError:
            self._buffer.appendleft((attempt, gap))
            self._wakeup.set()
            raise
        if not is_started or not self.is_assigned(attempt.token):
            return None

        self._session.run_timeout = attempt.task.run_timeout_ms / 1000
        if isinstance(delivery, Message):
            self._handling_token = delivery.token
            self.is_start_stored = must_confirm(attempt)
        return delivery

    def raise_background_error(self) -> None:
        """Raise the error that has occurred in the background, if there is one."""
        error = self._background_error
        self._background_error = None
        if error is not None:
            self._handling_token = _NO_TOKEN
            raise error

    def raise_if_client_closed(self) -> None:
        """Raise `SessionExpired` if the client was closed."""
        self._session._check_client()

    def set_background_error(self, error: Exception) -> None:
        self._background_error = error
        self._wakeup.set()

    # Acknowledging and failing

    def is_assigned(self, token: int) -> bool:
        return token in self._assigned

    def mark_handled(self, token: int) -> None:
        """Record that a message's handler has succeeded, so that a later exception is not blamed on the message."""
        if self._handling_token == token:
            self._handling_token = _NO_TOKEN

    async def await_acknowledgement(self, tokens: list[int], call: Awaitable[T]) -> T:
        """Await `call`, an acknowledgement. If it is slow, ask the cluster to suspend these messages' run timeouts."""
        if self._stream is None or not self._session.run_timeout:
            return await call
        suspend_timeouts = partial(self._stream.beat, progress={}, stalled=tokens)
        timer = asyncio.get_running_loop().call_later(SLOW_ACK_SECONDS, suspend_timeouts)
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

    async def _acknowledge_gap(self, attempt: TaskAttempt) -> None:
        with suppress(SessionExpired):  # if the session has expired, another consumer gets the gap again
            await self._session.retry(lambda: self._tasks.complete_many([(attempt.task.id, attempt.token)]))
        self.forget(attempt.token)

    # The background task

    async def _receive_forever(self) -> None:
        """Read the worker's stream, and continue with a new session whenever the lease has expired."""
        try:
            while True:
                with suppress(SessionExpired, NotFound):
                    await self._session.run(self._receive_in_session())
                self._assigned = {}  # the lease has expired, so these messages were reassigned
                await self._session.__aexit__(None, None, None)
                await self.open(timeout=inf)
        except Exception as error:  # raised in the consumer's loop
            if not self._session._is_client_closed:
                self.set_background_error(error)
        finally:
            if self._session._is_client_closed:
                self._wakeup.set()

    async def _receive_in_session(self) -> None:
        capacity = 0 if self._is_handler_stuck else self._prefetch
        stream = self._stream = self._tasks.work(self._session.lease, [self._queue], capacity, reports_starts=True)
        async for response in stream:
            await self._handle_response(stream, response)
            self._wakeup.set()

    async def _handle_response(self, stream: WorkStream, response: TaskWorkResponse) -> None:
        if response.is_missing and self._has_connected:  # the group may have been deleted between two connections
            log.warning("the consumer's group does not exist; waiting until it is created", queue=self._queue)
        self._has_connected = True
        if response.is_deleted:
            self.set_background_error(NotFound("the subscription has been deleted"))

        for attempt in response.attempts:
            if attempt.token in self._assigned:  # assignments are resent after a reconnect
                continue
            self._assigned[attempt.token] = attempt.task.id
            if attempt.HasField("change"):
                self._buffer.append((attempt, None))
            else:
                await self._handle_missing_message(attempt)

        for token in response.cancelled:
            if token == self._handling_token:
                self._is_handler_stuck = True
                stream.set_capacity(0)
            if token in self._assigned:
                await self.fail(self._assigned[token], token, "cancelled")
        if self._is_handler_stuck:
            await self._release_prefetched()

    async def _handle_missing_message(self, attempt: TaskAttempt) -> None:
        """Buffer the attempt if it stands for a gap. Otherwise its message is pruned or erased, so dead-letter it."""
        pruned = gap_in(attempt)
        if pruned is None:
            log.warning("dead-lettering a message", id=attempt.task.id, reason=PRUNED)
            await self.fail(attempt.task.id, attempt.token, PRUNED, is_final=True)
        else:
            gap = PendingGap(pruned, self._on_gap, mark_seen=partial(self._acknowledge_gap, attempt))
            self._buffer.append((attempt, gap))

    async def _release_prefetched(self) -> None:
        """Return the buffered messages to the group, so that they do not wait for a stuck handler."""
        waiting = [attempt for attempt, _ in list(self._buffer) if self.is_assigned(attempt.token)]
        for attempt in waiting:
            self.forget(attempt.token)
        await asyncio.gather(*[self.fail(attempt.task.id, attempt.token, is_released=True) for attempt in waiting])


def _decode(attempt: TaskAttempt) -> Message | _Malformed:
    """Return the message, or the reason why it can never be handled.

    Messages are decoded on delivery, because decoded messages in the buffer would slow down the garbage collector.
    """
    try:
        return Message._of_attempt(attempt)
    except Exception as error:  # a malformed message must not stop the consumer
        return _Malformed(error_text(error))
