"""Kombu's channel. Its methods and their arguments are those of AMQP.

A queue is either one of the cluster's task queues, or *temporary*: it then exists only in this connection's memory, and
receives broadcasts. A queue that is declared as auto-delete or exclusive becomes temporary when it is bound, provided
that it is not durable or that the exchange is a fanout.

The exchange "" is AMQP's default, which routes to the queue that the routing key names.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn
from uuid import uuid4

from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import OperationalError
from kombu.message import Message
from kombu.transport.base import StdChannel, to_rabbitmq_queue_arguments

from kvstore.contrib.celery import outcomes, queues
from kvstore.contrib.celery.clients import is_in_task, is_under_way
from kvstore.contrib.celery.connection import AutoDeleteQueue, Connection
from kvstore.contrib.celery.consumers import Consumer, Consumers
from kvstore.contrib.celery.exchanges import EXCHANGE_TYPES, Binding, Exchange, unbind_everywhere
from kvstore.contrib.celery.messages import Outgoing
from kvstore.contrib.celery.outbox import carries_notices, outbox_of
from kvstore.contrib.celery.worker import Worker


class Channel(StdChannel):  # type: ignore[misc]
    """Translates Kombu's blocking calls into requests, which run in the thread of the client's background loop.

    `_call(action, request)` runs `request(client)` there and waits for it. `action` describes the request in an error.
    """

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.channel_id = next(connection.channel_ids)
        self._options = connection.options
        self._call = connection.call
        self._write = connection.write
        self._consumers = Consumers(connection)
        connection.open_channels.add(self)

    def close(self) -> None:
        self.connection.open_channels.discard(self)
        self._consumers.close()

    # Exchanges and queues

    def exchange_declare(self, exchange: str, type: str = "direct", **_: Any) -> None:
        if type not in EXCHANGE_TYPES:
            raise OperationalError(f"the exchange {exchange!r} has the type {type!r}; use direct, topic or fanout")
        self.connection.exchange_types[exchange] = type

    def exchange_delete(self, exchange: str, **_: Any) -> None:
        self._call(f"delete the exchange {exchange!r}", Exchange(exchange, self._options).delete)

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(
        self,
        queue: str = "",
        passive: bool = False,
        durable: bool = True,
        exclusive: bool = False,
        auto_delete: bool = False,
        arguments: dict[str, Any] | None = None,
        **_: Any,
    ) -> queue_declare_ok_t:
        queue = queue or f"generated.{uuid4()}"
        if temporary := self.connection.temporary_queues.get(queue):
            return queue_declare_ok_t(queue, message_count=len(temporary.payloads), consumer_count=0)
        if passive:
            # Only a passive declaration counts the messages, because a producer may not be allowed to read its queue.
            return self._read_counts(queue)

        if auto_delete or exclusive:
            self.connection.auto_delete_queues[queue] = AutoDeleteQueue(is_durable=durable)
        elif arguments:
            _refuse_expiry(queue, arguments)
        return queue_declare_ok_t(queue, message_count=0, consumer_count=0)

    def _read_counts(self, queue: str) -> queue_declare_ok_t:
        count = partial(queues.count, queue=self._options.task_queue(queue))
        message_count, consumer_count = self._call(f"read the queue {queue!r}", count)
        return queue_declare_ok_t(queue, message_count, consumer_count)

    def _binding(self, queue: str, exchange: str, routing_key: str | None) -> Binding:
        return Binding(queue, routing_key or "", self.connection.exchange_types.get(exchange, "direct"))

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        if not exchange:
            return
        source = Exchange(exchange, self._options)
        binding = self._binding(queue, exchange, routing_key)
        action = f"bind the queue {queue!r} under the prefix {self._options.key_prefix!r}"
        if temporary := self.connection.temporary_queue_for(binding):  # the first binding creates the temporary queue
            self._call(action, lambda client: temporary.bind(client, source, binding))
        else:
            self._write(action, lambda client: source.bind(client, binding))

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        source = Exchange(exchange, self._options)
        binding = self._binding(queue, exchange, routing_key)
        if temporary := self.connection.temporary_queues.get(queue):
            temporary.unbind(source, binding)
        else:
            self._call(f"unbind the queue {queue!r}", lambda client: source.unbind(client, binding))

    def queue_purge(self, queue: str, **_: Any) -> int:
        if temporary := self.connection.temporary_queues.get(queue):
            count = len(temporary.payloads)
            temporary.payloads.clear()
            return count
        return self._call(f"purge the queue {queue!r}", partial(queues.purge, queue=self._options.task_queue(queue)))

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        counts = self.queue_declare(queue, passive=True)  # in AMQP, a passive declaration only reads
        if if_empty and counts.message_count:
            return
        if if_unused and counts.consumer_count:
            return

        self.connection.auto_delete_queues.pop(queue, None)
        if temporary := self.connection.temporary_queues.pop(queue, None):
            temporary.close()
        else:
            self._call(f"delete the queue {queue!r}", lambda client: unbind_everywhere(client, queue, self._options))
            self.queue_purge(queue)

    def after_reply_message_received(self, queue: str) -> None:
        if queue in self.connection.temporary_queues:
            self.queue_delete(queue)

    # Publishing

    def prepare_message(
        self,
        body: str | bytes,
        priority: int | None = None,
        content_type: str | None = None,
        content_encoding: str | None = None,
        headers: dict[str, Any] | None = None,
        properties: dict[str, Any] | None = None,
    ) -> Outgoing:
        return Outgoing(body, priority, content_type, content_encoding, headers or {}, properties or {}, is_under_way())

    def basic_publish(self, message: Outgoing, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        """Return when the message is on the disks of a majority. Only notices and outcomes may be deferred."""
        payload = message.encode(exchange, routing_key)
        if exchange:
            self._publish_to(Exchange(exchange, self._options), message, payload, routing_key or "")
        elif routing_key in self.connection.temporary_queues:
            raise OperationalError(f"the queue {routing_key!r} is temporary and takes only broadcasts; make it durable")
        else:
            task = message.as_task(routing_key, payload, self._options)
            action = f"publish {len(payload)} bytes to the queue {task.queue!r}"
            self._write(action, lambda client: queues.submit(client, [task], is_under_way=message.is_under_way))

    def _publish_to(self, exchange: Exchange, message: Outgoing, payload: bytes, routing_key: str) -> None:
        action = f"publish {len(payload)} bytes to the exchange {exchange.name!r}"
        is_notice = message.is_transient and carries_notices(exchange.name)
        if is_notice and not is_in_task():
            send = partial(exchange.publish, message=message, payload=payload, routing_key=routing_key)
            is_heartbeat = routing_key == "worker.heartbeat"
            self._call(action, lambda client: outbox_of(client).send(partial(send, client), is_heartbeat=is_heartbeat))
            return

        def publish() -> None:
            # These are two calls, so that a task that waits for room in a queue does not repeat the broadcast.
            tasks = self._call(action, lambda client: exchange.broadcast(client, message, payload, routing_key))
            if tasks:
                self._call(action, lambda client: queues.submit(client, tasks, is_under_way=message.is_under_way))

        outcomes.write(publish)

    # Consuming

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self._consumers.set_prefetch(prefetch_count)

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Message], object], consumer_tag: str, **_: Any
    ) -> None:
        self._consumers.add(consumer_tag, Consumer(self, queue, callback, no_ack))

    def basic_cancel(self, consumer_tag: str, **_: Any) -> None:
        self._consumers.cancel(consumer_tag)

    def basic_get(self, queue: str, **_: Any) -> NoReturn:
        raise NotImplementedError("kvstore pushes messages, and a queue cannot be polled; use a consumer")

    def basic_ack(self, delivery_tag: str | None, multiple: bool = False) -> None:
        if multiple:
            raise NotImplementedError("acknowledge each message by itself")
        self._consumers.notify_worker(Worker.acknowledge, delivery_tag)

    def basic_reject(self, delivery_tag: str | None, requeue: bool = False) -> None:
        if requeue:
            self._consumers.notify_worker(Worker.requeue, delivery_tag)
        else:
            self._consumers.notify_worker(
                Worker.dead_letter, delivery_tag, "Celery rejected the message; see the worker's log"
            )


def _refuse_expiry(queue: str, arguments: dict[str, Any]) -> None:
    """Expiry is not supported. If it were silently ignored, the queue would grow until the store is full."""
    if "x-expires" in arguments or "x-message-ttl" in arguments:
        raise OperationalError(
            f"the durable queue {queue!r} and its messages cannot expire; remove its expires and message_ttl, "
            "or turn off event_queue_durable and control_queue_durable"
        )
