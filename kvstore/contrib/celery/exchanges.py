"""Exchanges, which route a message to task queues and broadcast it to temporary queues.

    celery/bindings/EXCHANGE/QUEUE/ROUTING_KEY    binds a task queue; the value is the exchange's type
    celery/bindings/EXCHANGE//                    says that the exchange has had temporary queues
    celery/broadcasts/EXCHANGE/ROUTING_KEY        the newest broadcast

A temporary queue, such as that of a worker's remote control, is only a watch of the broadcasts. So it leaves nothing
behind when its process dies, and a broadcast is one write however many processes receive it.
"""

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote, unquote

from kombu.exceptions import OperationalError

from kvstore.client import Client
from kvstore.client.errors import Compacted, Overloaded, Unavailable
from kvstore.client.logs import Logger
from kvstore.contrib.celery import queues
from kvstore.contrib.celery.clients import RETRY_SECONDS
from kvstore.contrib.celery.messages import Outgoing
from kvstore.contrib.celery.options import Options
from kvstore.pb.tasks_pb2 import Task

EXCHANGE_TYPES: Final = frozenset({"direct", "topic", "fanout"})
TEMPORARY_QUEUES: Final = ""  # as a binding's queue, this stands for all temporary queues
# In seconds. Watches read a key's past revisions, so expiry loses no broadcast, and only removes unused routing keys.
BROADCAST_TTL: Final = 60

log = Logger(__name__)


@dataclass(frozen=True, slots=True)
class Binding:
    queue: str
    routing_key: str
    exchange_type: str

    def matches(self, routing_key: str) -> bool:
        if self.exchange_type == "topic":
            # "*" is one word, and "#" any number of words: "task.#" matches "task" and "task.sent.eu". Each word is
            # matched with a dot before it, so that "#" can also match nothing.
            wildcards = {"*": r"\.[^.]*", "#": r"(?:\.[^.]*)*"}
            words = [wildcards.get(word) or re.escape(f".{word}") for word in self.routing_key.split(".")]
            return re.fullmatch("".join(words), f".{routing_key}") is not None
        return self.exchange_type == "fanout" or routing_key == self.routing_key

    @property
    def takes_tasks(self) -> bool:
        """Whether a task that matches this binding counts as routed.

        Temporary queues count only on a fanout exchange, so that a monitor's queue cannot hide a wrong routing key.
        """
        return self.queue != TEMPORARY_QUEUES or self.exchange_type == "fanout"

    @property
    def common_prefix(self) -> str:
        """The text with which all matching routing keys begin, such as "task" for "task.*.eu"."""
        return "" if self.exchange_type == "fanout" else re.split(r"\.?[*#]", self.routing_key)[0]


@dataclass(frozen=True, slots=True)
class Exchange:
    name: str
    options: Options

    @property
    def _bindings(self) -> str:
        return f"{self.options.key_prefix}bindings/{quote(self.name, safe='')}/"

    @property
    def _broadcasts(self) -> str:
        return f"{self.options.key_prefix}broadcasts/{quote(self.name, safe='')}/"

    def _key(self, binding: Binding) -> str:
        return f"{self._bindings}{quote(binding.queue, safe='')}/{binding.routing_key}"

    async def bind(self, client: Client, binding: Binding) -> int:
        """Store a binding, and return a revision from which it applies."""
        # Every connection declares its queues. Reading first saves those writes, and works while the store is full.
        stored = await client.get(self._key(binding))
        if stored.value == binding.exchange_type.encode():
            return stored.header.revision
        return (await client.put(self._key(binding), binding.exchange_type)).header.revision

    async def unbind(self, client: Client, binding: Binding) -> None:
        await client.delete(self._key(binding))

    async def delete(self, client: Client) -> None:
        await client.delete(self._bindings, prefix=True)

    async def publish(self, client: Client, message: Outgoing, payload: bytes, routing_key: str) -> None:
        if tasks := await self.broadcast(client, message, payload, routing_key):
            await queues.submit(client, tasks, is_under_way=message.is_under_way)

    async def broadcast(self, client: Client, message: Outgoing, payload: bytes, routing_key: str) -> list[Task]:
        """Send the message to the temporary queues, and return the tasks to submit for the other queues."""
        bindings = await self._route(client, routing_key)
        if message.task_name and not any(binding.takes_tasks for binding in bindings):
            raise OperationalError(f"no queue is bound to the exchange {self.name!r} for the key {routing_key!r}")
        names = {binding.queue for binding in bindings}
        # A broadcast comes first, since a retry after its failure would otherwise create the tasks again.
        if TEMPORARY_QUEUES in names:
            names.remove(TEMPORARY_QUEUES)
            await client.put(self._broadcasts + routing_key, payload, ttl=BROADCAST_TTL)
        return [message.as_task(name, payload, self.options) for name in names]

    async def _route(self, client: Client, routing_key: str) -> list[Binding]:
        """Return the matching bindings. Temporary queues always match, since each filters the broadcasts itself."""
        bindings = []
        for stored in (await client.get(self._bindings, prefix=True)).kvs:
            queue, _, pattern = stored.key.decode().removeprefix(self._bindings).partition("/")
            binding = Binding(unquote(queue), pattern, stored.value.decode())
            if binding.queue == TEMPORARY_QUEUES or binding.matches(routing_key):
                bindings.append(binding)
        return bindings

    async def listen(self, client: Client, binding: Binding, revision: int, receive: Callable[[bytes], None]) -> None:
        """Pass on the matching broadcasts after `revision`, through any outage."""
        prefix = self._broadcasts + binding.common_prefix
        start = revision + 1
        while True:
            try:
                async with client.watch(prefix, prefix=True, start_revision=start, only="PUT") as watch:
                    async for event in watch.events():
                        start = event.kv.mod_revision + 1
                        if binding.matches(event.kv.key.decode().removeprefix(self._broadcasts)):
                            receive(event.kv.value)
            except Compacted as error:
                log.warning("broadcasts may have been compacted before they were read", exchange=self.name)
                start = error.compact_revision
            except Unavailable, Overloaded:
                await asyncio.sleep(RETRY_SECONDS)


async def unbind_everywhere(client: Client, queue: str, options: Options) -> None:
    prefix = f"{options.key_prefix}bindings/"
    for stored in (await client.get(prefix, prefix=True, keys_only=True)).kvs:
        _exchange, name, _routing_key = stored.key.decode().removeprefix(prefix).split("/", 2)
        if unquote(name) == queue:
            await client.delete(stored.key)
