"""A queue that exists only in the memory of its connection, for remote control, replies, events and broadcast tasks."""

import asyncio
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final, final

from kvstore.client import Client
from kvstore.client.errors import ClientError
from kvstore.client.logs import Logger, log_once
from kvstore.contrib.celery.errors import for_kombu
from kvstore.contrib.celery.exchanges import TEMPORARY_QUEUES, Binding, Exchange
from kvstore.contrib.celery.inbox import Inbox

MESSAGES_MAX: Final = 100_000

log = Logger(__name__)


@final
class TemporaryQueue:
    def __init__(self, name: str, inbox: Inbox) -> None:
        self.payloads: deque[bytes] = deque()
        self._name = name
        self._inbox = inbox
        self._consumer: Callable[[bytes], bool] | None = None
        self._listeners: dict[tuple[Exchange, Binding], Future[None]] = {}

    async def bind(self, client: Client, exchange: Exchange, binding: Binding) -> None:
        """Mark the exchange as having temporary queues, so that publishers broadcast, and watch those broadcasts."""
        if (exchange, binding) not in self._listeners:
            revision = await exchange.bind(
                client, Binding(TEMPORARY_QUEUES, routing_key="", exchange_type=binding.exchange_type)
            )
            listening = self._listen(client, exchange, binding, revision)
            # Unlike a task, this future can be cancelled from the connection's thread.
            self._listeners[exchange, binding] = asyncio.run_coroutine_threadsafe(listening, asyncio.get_running_loop())

    def unbind(self, exchange: Exchange, binding: Binding) -> None:
        if listener := self._listeners.pop((exchange, binding), None):
            listener.cancel()

    async def _listen(self, client: Client, exchange: Exchange, binding: Binding, revision: int) -> None:
        try:
            await exchange.listen(client, binding, revision, self._receive)
        except ClientError as error:
            self._inbox.fail(for_kombu(error, f"receive broadcasts for the queue {self._name!r}"))

    def _receive(self, payload: bytes) -> None:
        if len(self.payloads) >= MESSAGES_MAX:
            log_once(log, "temporary queue is full; dropping new messages", queue=self._name)
            return
        self.payloads.append(payload)
        self._inbox.put(self._deliver)

    def set_consumer(self, consumer: Callable[[bytes], bool] | None) -> None:
        """Set or remove the consumer, and offer the waiting messages again."""
        self._consumer = consumer
        for _ in range(len(self.payloads)):
            self._inbox.put(self._deliver)

    def _deliver(self) -> bool:
        if self._consumer is None or not self.payloads:
            return False
        return self._consumer(self.payloads.popleft())

    def close(self) -> None:
        self._consumer = None
        for listener in self._listeners.values():
            listener.cancel()
