"""A consuming channel as the cluster sees it: a worker, whose lease holds the unacknowledged messages.

All of this runs on the client's background loop, so a task that blocks Celery's own loop does not lose its message.
keeper.py is for a task that blocks both.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, final

from celery.worker.state import revoked

from kvstore.client import Client
from kvstore.client.calls.retry_rules import OUTAGE_ERRORS
from kvstore.client.errors import ClientError, NotFound, Overloaded, SessionExpired, StaleAttempt
from kvstore.client.logs import Logger
from kvstore.client.recipes.session import Session
from kvstore.client.tasks.work import WorkStream
from kvstore.common.queues.task_rules import CAPACITY_MAX
from kvstore.contrib.celery.clients import RETRY_SECONDS
from kvstore.contrib.celery.errors import for_kombu
from kvstore.contrib.celery.inbox import Inbox
from kvstore.contrib.celery.messages import decode
from kvstore.pb.tasks_pb2 import TaskAttempt

SETTLED_MAX: Final = 2 * CAPACITY_MAX  # how many tokens of acknowledged or rejected messages are remembered

log = Logger(__name__)


@final
class Worker:
    """Puts a call of `deliver` into the inbox for each message, and reports what the consumer does with it."""

    # `start` sets these.
    _queues: list[str]
    _stream: WorkStream
    _reading: asyncio.Task[None]

    def __init__(self, client: Client, ttl: int, inbox: Inbox, deliver: Callable[[TaskAttempt], bool]) -> None:
        self._client = client
        self._ttl = ttl
        self._inbox = inbox
        self._deliver = deliver
        self._session = Session(client, ttl, outlasts_outages=True)
        self._unacknowledged: dict[str, TaskAttempt] = {}  # by task id
        self._unconfirmed_acks: list[tuple[str, int]] = []  # task ids with their fencing tokens
        # A new stream resends attempts, and may do so while their acknowledgements are under way. So this
        # keeps the fencing tokens of the messages that were last acknowledged or rejected.
        self._settled_tokens: OrderedDict[int, None] = OrderedDict()
        self._senders: set[asyncio.Task[None]] = set()
        self._is_in_outage = False

    async def start(self, queues: list[str], capacity: int) -> int:
        """Register with the cluster, and return the lease."""
        await self._session.__aenter__()
        self._stream = self._client.tasks.work(self._session.lease, queues, capacity)
        self._stream.resumption.on_outage = self._log_outage
        self._queues = queues
        self._reading = asyncio.create_task(self._read_until_lost())
        return self._session.lease

    def register(self, queues: list[str], capacity: int) -> None:
        self._queues = queues
        self._stream.set_capacity(capacity if queues else 0, queues)

    def _log_outage(self, error: ClientError | None) -> None:
        """Log the start of an outage, or its end if `error` is None."""
        if error is not None and not self._is_in_outage:
            log.warning("cluster is unreachable; retrying", reason=error.message)
        elif error is None and self._is_in_outage:
            log.info("cluster is reachable again")
        self._is_in_outage = error is not None

    async def _read_until_lost(self) -> None:
        try:
            await self._session.run(self._read())
        except SessionExpired, NotFound:
            self._unacknowledged.clear()
            self._raise_in_consumer(SessionExpired("the worker's lease has expired, and its messages were requeued"))
        except ClientError as error:
            self._raise_in_consumer(error)

    def _raise_in_consumer(self, error: ClientError) -> None:
        self._inbox.fail(for_kombu(error, f"consume from the queues {self._queues}"))

    async def _read(self) -> None:
        async for response in self._stream:
            deliveries = []
            for attempt in response.attempts:
                if attempt.token in self._settled_tokens:
                    continue
                # If a message that the consumer still holds is assigned again, only its token changes.
                if attempt.task.id not in self._unacknowledged:
                    deliveries.append(partial(self._deliver, attempt))
                self._unacknowledged[attempt.task.id] = attempt
            for token in response.cancelled:
                self._cancel(token)
            self._inbox.put(*deliveries)

    def _cancel(self, token: int) -> None:
        for attempt in self._unacknowledged.values():
            if attempt.token == token:
                self._inbox.put_first(partial(_revoke, attempt.task.payload))

    def acknowledge(self, id_: str) -> None:
        if id_ in self._unacknowledged:
            is_sending = bool(self._unconfirmed_acks)  # `_send_acks` runs until this list is empty
            self._unconfirmed_acks.append((id_, self._settle(id_)))
            if not is_sending:
                self._send_in_background(self._send_acks())

    async def _send_acks(self) -> None:
        """Send one request at a time, so that the acknowledgements of a busy worker share a log entry."""
        while batch := self._unconfirmed_acks[:CAPACITY_MAX]:
            await self._send_with_retries(partial(self._client.tasks.complete_many, batch))
            del self._unconfirmed_acks[: len(batch)]

    def requeue(self, id_: str, *, is_leaving: bool = False) -> None:
        # With a delay, the cluster counts the release, and so the next consumer learns that this is a redelivery.
        self._reject(id_, is_released=True, is_leaving=is_leaving, delay=0.001)

    def dead_letter(self, id_: str, reason: str) -> None:
        self._reject(id_, error=reason, is_final=True)

    def _reject(self, id_: str, **options: Any) -> None:
        if id_ in self._unacknowledged:
            send = partial(self._client.tasks.fail, id_, self._settle(id_), **options)
            self._send_in_background(self._send_with_retries(send))

    def _settle(self, id_: str) -> int:
        """Stop holding a message, and return its fencing token."""
        token = self._unacknowledged.pop(id_).token
        self._settled_tokens[token] = None
        if len(self._settled_tokens) > SETTLED_MAX:
            self._settled_tokens.popitem(last=False)
        return token

    def _send_in_background(self, sending: Coroutine[Any, Any, None]) -> None:
        sender = asyncio.create_task(sending)
        self._senders.add(sender)
        sender.add_done_callback(self._senders.discard)

    async def _send_with_retries(self, send: Callable[[], Awaitable[object]]) -> None:
        while True:
            try:
                await send()
            except (*OUTAGE_ERRORS, Overloaded):
                await asyncio.sleep(RETRY_SECONDS)
                continue
            except StaleAttempt, NotFound:
                pass  # the cluster has already taken the message back
            except ClientError as error:
                self._raise_in_consumer(error)
            return

    async def close(self) -> None:
        """Send the outstanding acknowledgements, and return all other messages to their queues."""
        self.register(queues=[], capacity=0)
        for id_ in list(self._unacknowledged):
            self.requeue(id_, is_leaving=True)
        try:
            async with asyncio.timeout(self._ttl):
                await asyncio.gather(*self._senders)
        except TimeoutError:
            log.warning("stopping although the cluster is unreachable; acknowledged messages may run again")
        self._unacknowledged.clear()
        self._reading.cancel()
        await self._session.__aexit__(None, None, None)


def _revoke(payload: bytes) -> bool:
    """Tell Celery to skip the task of a cancelled message, since Kombu has no way to take a message back."""
    with suppress(ValueError, KeyError):  # the message is not a task
        revoked.add(decode(payload, channel=None, delivery_tag=None, is_redelivered=False).headers["id"])
    return False  # tells the inbox's reader that no consumer has received a message
