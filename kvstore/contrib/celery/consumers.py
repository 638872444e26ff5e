"""The consumers of one Kombu channel.

A consumer of a *temporary* queue gets broadcasts from the connection's memory. The consumers of the cluster's task
queues share a `Worker`. This is not Celery's worker, but a session with the cluster, which receives messages and holds
them until they are acknowledged. It runs in the thread of the client's background loop.
"""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from kombu.message import Message

from kvstore.client import Client
from kvstore.client.background_loop import loop_thread
from kvstore.client.logs import Logger
from kvstore.common.queues.task_rules import CAPACITY_MAX
from kvstore.contrib.celery.connection import Connection
from kvstore.contrib.celery.keeper import ConsumerKeeper
from kvstore.contrib.celery.messages import decode
from kvstore.contrib.celery.worker import Worker
from kvstore.pb.tasks_pb2 import TaskAttempt

log = Logger("kvstore.contrib.celery.channel")


@dataclass(frozen=True, slots=True)
class Consumer:
    channel: Any  # the `Channel` through which its messages are acknowledged
    queue: str
    callback: Callable[[Message], object]
    no_ack: bool  # acknowledge each message on delivery


class Consumers:
    """Subscribes to the consumers' queues, and passes each message to its consumer's callback."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._options = connection.options
        self._by_tag: dict[str, Consumer] = {}
        self._by_task_queue: dict[str, Consumer] = {}  # by the cluster's name of the queue
        self._capacity = CAPACITY_MAX
        self._worker: Worker | None = None  # started for the first consumer of a task queue
        self._keeper: ConsumerKeeper | None = None

    def add(self, tag: str, consumer: Consumer) -> None:
        queue = consumer.queue
        self._by_tag[tag] = consumer
        if temporary := self._connection.temporary_queues.get(queue):
            temporary.set_consumer(partial(self._deliver_broadcast, consumer))
            return

        self._by_task_queue[self._options.task_queue(queue)] = consumer
        if self._worker is not None:
            self._register()
            return
        lease = self._connection.call(f"consume from the queue {queue!r}", self._start_worker)
        if sys.platform != "win32":  # the keeper needs Unix signals
            self._keeper = ConsumerKeeper(
                self._connection.url, lease, list(self._by_task_queue), self._options.max_blocked_seconds
            )

    async def _start_worker(self, client: Client) -> int:
        worker = Worker(client, self._options.lease_ttl, self._connection.inbox, self._deliver_task)
        lease = await worker.start(list(self._by_task_queue), self._capacity)
        self._worker = worker
        return lease

    def cancel(self, tag: str) -> None:
        consumer = self._by_tag.pop(tag, None)
        if consumer is None:
            return
        if temporary := self._connection.temporary_queues.get(consumer.queue):
            temporary.set_consumer(None)
        elif self._by_task_queue.pop(self._options.task_queue(consumer.queue), None):
            self._register()

    def set_prefetch(self, count: int) -> None:
        """Limit the number of unacknowledged messages. As in AMQP, 0 means no limit."""
        self._capacity = min(count or CAPACITY_MAX, CAPACITY_MAX)
        self._register()

    def close(self) -> None:
        worker = self._worker
        self._worker = None
        if self._connection.is_inherited:
            return  # this is a forked child, and the consumers belong to its parent
        for tag in list(self._by_tag):
            self.cancel(tag)
        try:
            if worker is not None:
                loop_thread().clean_up(worker.close())
        finally:
            if self._keeper is not None:
                self._keeper.close()
                self._keeper = None

    def _register(self) -> None:
        """Tell the cluster which queues this channel consumes, and how many messages it may hold."""
        self.notify_worker(Worker.register, list(self._by_task_queue), self._capacity)

    def notify_worker(self, method: Callable[..., None], *arguments: object) -> None:
        """Call a method of the worker without waiting for it. Calls keep their order."""
        if self._worker is None:
            return
        if self._connection.is_inherited:
            return  # this is a forked child, and the worker belongs to its parent
        loop_thread().loop.call_soon_threadsafe(method, self._worker, *arguments)

    def _deliver_task(self, attempt: TaskAttempt) -> bool:
        """Pass a message to its consumer, and return whether that was possible. Otherwise reject the message."""
        task = attempt.task
        consumer = self._by_task_queue.get(task.queue)
        if consumer is None:  # the consumer was cancelled while the message was in transit
            self.notify_worker(Worker.requeue, task.id)
            return False

        is_redelivered = attempt.number > 1 or attempt.releases > 0
        try:
            message = decode(task.payload, consumer.channel, task.id, is_redelivered=is_redelivered)
        except ValueError as error:
            log.error("task dead-lettered", task=task.id, queue=task.queue, reason=str(error))
            self.notify_worker(Worker.dead_letter, task.id, str(error))
            return False
        if consumer.no_ack:
            self.notify_worker(Worker.acknowledge, task.id)
        consumer.callback(message)
        return True

    def _deliver_broadcast(self, consumer: Consumer, payload: bytes) -> bool:
        try:
            message = decode(payload, consumer.channel, delivery_tag=None, is_redelivered=False)
        except ValueError as error:
            log.error("broadcast skipped", queue=consumer.queue, reason=str(error))
            return False
        consumer.callback(message)
        return True
