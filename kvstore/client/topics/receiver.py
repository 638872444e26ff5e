"""Receives the messages that the cluster assigns to one consumer of a group, and returns those that it cannot handle.

    the cluster --stream--> Receiver.buffer --inbox.py--> the program's handler

Each message is a task in the group's queue, and a fencing token identifies its attempt. A *gap* stands for messages
that were pruned before the group read them.
"""

import asyncio
from collections import ChainMap, deque
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, NamedTuple, final

from kvstore.client.calls.retry_rules import OUTAGE_ERRORS
from kvstore.client.errors import NotFound, PreconditionFailed, SessionExpired
from kvstore.client.kv import KeysAndLeases
from kvstore.client.logs import Logger
from kvstore.client.tasks import TaskCalls
from kvstore.client.tasks.work import WorkStream
from kvstore.client.topics.failures import PRUNED
from kvstore.client.topics.gaps import PendingGap, gap_error_of
from kvstore.client.topics.options import OnGap
from kvstore.client.topics.session import SubscriptionSession
from kvstore.client.topics.throttling import retry_rate_limited
from kvstore.pb.tasks_pb2 import TaskAttempt, TaskWorkResponse

log = Logger("kvstore.client.topics.inbox")

RETRY_SECONDS: Final = 0.2


class BufferedGap(NamedTuple):
    attempt: TaskAttempt
    gap: PendingGap


@final
class Receiver:
    """A worker on the group's queue. It fills `buffer` in the background, and replaces its session if that expires."""

    def __init__(
        self, client: KeysAndLeases, tasks: TaskCalls, queue: str, prefetch: int, ttl: int, on_gap: OnGap | None
    ) -> None:
        self._client = client
        self._tasks = tasks
        self._queue = queue
        self._prefetch = prefetch
        self._ttl = ttl
        self._on_gap = on_gap

        self.session = SubscriptionSession(client, ttl)
        self.stream: WorkStream | None = None
        self.has_connected = False
        self._returning: dict[int, str] = {}  # like `assigned`, for the messages that are being given back
        self._task: asyncio.Task[None] | None = None

        # What the consumer's loop reads. `wakeup` is set when there is something new.
        self.assigned: dict[int, str] = {}  # the task id of each unfinished message, by its fencing token
        self.buffer: deque[TaskAttempt | BufferedGap] = deque()  # some entries may no longer be assigned
        self.background_error: Exception | None = None
        self.wakeup = asyncio.Event()

        self.handling_tokens: set[int] = set()  # set by the consumer's loop: the message or batch that its handler has
        # The handler is still busy with an attempt that the cluster has cancelled, as after a run timeout. Until the
        # handler returns, this consumer accepts no messages, so that the other consumers get them.
        self.is_handler_stuck = False

    async def open_session(self, timeout: float) -> None:
        """Open a session as soon as a member responds. Raises the last error after `timeout` seconds."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while True:
            self.session = SubscriptionSession(self._client, self._ttl)
            try:
                await self.session.open()
                return
            except (*OUTAGE_ERRORS, SessionExpired):  # a failed call may have granted a lease, which is left to expire
                if loop.time() >= deadline or self.session.is_client_closed:
                    raise
            await asyncio.sleep(RETRY_SECONDS)

    async def close(self, failure: str) -> None:
        """Return all messages to the group. If `failure` is set, the messages being handled fail with that error."""
        try:
            if self._task is not None:
                self._task.cancel()
                await asyncio.wait([self._task])
            await self._return_assigned(failure)
        finally:
            await self.session.close()

    async def _return_assigned(self, failure: str) -> None:
        assigned = self.assigned
        self.assigned = {}
        requests = []
        for token, id_ in assigned.items():
            if failure and token in self.handling_tokens:
                give_back = partial(self._tasks.fail, id_, token, failure, is_released=False, is_leaving=True)
            else:  # releasing a message does not count as an attempt
                give_back = partial(self._tasks.fail, id_, token, "", is_released=True, is_leaving=True)
            requests.append(retry_rate_limited(give_back))
        # Errors are ignored, since revoking the lease releases the messages too.
        await asyncio.gather(*requests, return_exceptions=True)

    def ensure_running(self) -> None:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._receive_forever())

    def accept_messages_again(self) -> None:
        """Restore the capacity, because the stuck handler has returned."""
        if self.stream is not None:
            self.is_handler_stuck = False
            self.stream.set_capacity(self._prefetch)

    def set_background_error(self, error: Exception) -> None:
        self.background_error = error
        self.wakeup.set()

    def forget(self, token: int) -> None:
        self.assigned.pop(token, None)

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
        """Give a message back to the group. By default, it is retried after its backoff.

        is_final: dead-letter the message.
        is_released: do not count the attempt.
        delay: the seconds until the next attempt, instead of the backoff.
        """
        self.forget(token)
        self._returning[token] = id_
        try:
            await self.session.retry(
                lambda: self._tasks.fail(id_, token, error, is_final=is_final, is_released=is_released, delay=delay)
            )
        except PreconditionFailed, SessionExpired:  # the message was already reassigned
            pass
        finally:
            self._returning.pop(token, None)

    async def release(self, tokens: list[int]) -> None:
        """Give back those of the messages that this consumer still has, without counting their attempts."""
        ids = {token: self.assigned.pop(token) for token in tokens if token in self.assigned}
        await asyncio.gather(*[self.fail(id_, token, is_released=True) for token, id_ in ids.items()])

    async def _acknowledge_gap(self, attempt: TaskAttempt) -> None:
        with suppress(SessionExpired):  # if the session has expired, another consumer gets the gap again
            await self.session.retry(lambda: self._tasks.complete_many([(attempt.task.id, attempt.token)]))
        self.forget(attempt.token)

    # The background task

    async def _receive_forever(self) -> None:
        """Read the worker's stream, and continue with a new session whenever the lease has expired."""
        try:
            while True:
                with suppress(SessionExpired, NotFound):
                    await self.session.run(self._receive_in_session())
                self.assigned = {}  # the lease has expired, so these messages were reassigned
                await self.session.close()
                await self.open_session(timeout=inf)
        except Exception as error:  # raised in the consumer's loop
            if not self.session.is_client_closed:
                self.set_background_error(error)
        finally:
            if self.session.is_client_closed:
                self.wakeup.set()

    async def _receive_in_session(self) -> None:
        capacity = 0 if self.is_handler_stuck else self._prefetch
        stream = self.stream = self._tasks.work(self.session.lease, [self._queue], capacity, reports_starts=True)
        stream._held = ChainMap(self.assigned, self._returning)
        async for response in stream:
            await self._handle_response(stream, response)
            self.wakeup.set()

    async def _handle_response(self, stream: WorkStream, response: TaskWorkResponse) -> None:
        if response.is_missing and self.has_connected:  # the group may have been deleted between two connections
            log.warning("the consumer's group does not exist; waiting until it is created", queue=self._queue)
        self.has_connected = True
        if response.is_deleted:
            self.set_background_error(NotFound("the subscription has been deleted"))

        for attempt in response.attempts:
            if attempt.token in self.assigned:  # assignments are resent after a reconnect
                continue
            self.assigned[attempt.token] = attempt.task.id
            if attempt.HasField("change"):
                self.buffer.append(attempt)
            else:
                await self._handle_missing_message(attempt)

        if not self.handling_tokens.isdisjoint(response.cancelled):
            self.is_handler_stuck = True
            stream.set_capacity(0)
        cancelled = {token: self.assigned[token] for token in response.cancelled if token in self.assigned}
        if cancelled:
            await asyncio.gather(*[self.fail(id_, token, "cancelled") for token, id_ in cancelled.items()])
        if self.is_handler_stuck:
            await self._release_prefetched()

    async def _handle_missing_message(self, attempt: TaskAttempt) -> None:
        """Buffer the attempt if it stands for a gap. Otherwise its message is pruned or erased, so dead-letter it."""
        pruned = gap_error_of(attempt)
        if pruned is None:
            log.warning("dead-lettering a message", id=attempt.task.id, reason=PRUNED)
            await self.fail(attempt.task.id, attempt.token, PRUNED, is_final=True)
        else:
            gap = PendingGap(pruned, self._on_gap, mark_seen=partial(self._acknowledge_gap, attempt))
            self.buffer.append(BufferedGap(attempt, gap))

    async def _release_prefetched(self) -> None:
        """Return the buffered messages to the group, so that they do not wait for a stuck handler."""
        entries = list(self.buffer)  # copied, because a blocking consumer takes entries on its own thread
        attempts = [entry.attempt if isinstance(entry, BufferedGap) else entry for entry in entries]
        await self.release([attempt.token for attempt in attempts])
