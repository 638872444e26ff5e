"""The topic workload on kvstore's topics."""

import asyncio
import os

from bench.topics.load import AT_ONCE, Note, Race
from kvstore.client import Client
from kvstore.client.consumer import Consumer
from kvstore.client.subscription import Subscription


class Members:
    def __init__(self, group: asyncio.TaskGroup) -> None:
        self.readers: list[asyncio.Task[None]] = []
        self._target = os.environ["BENCH_TARGET"]
        self._group = group

    async def connect(self, clients: int) -> None:
        self._clients = [Client(self._target, timeout=30) for _ in range(clients)]
        await asyncio.gather(*[client.status() for client in self._clients])

    async def make(self, topic: str) -> None:
        """Do nothing, since a topic's first message creates it."""

    async def publish(self, client: int, topic: str, value: bytes) -> None:
        await self._clients[client].publish(topic, value)

    async def append(self, client: int, stream: str, event: bytes, expected: int) -> int:
        return await self._clients[client].append(stream, event, expected=expected)

    async def follow(self, client: int, topic: str, note: Note) -> None:
        changes = await self._clients[client].subscribe(topic, topic=topic).__aenter__()
        self.readers.append(self._group.create_task(_follow(changes, note)))

    async def share(self, readers: int, topic: str, note: Note) -> None:
        for _ in range(readers):
            messages = await Client(self._target).consume(topic, topic=topic, prefetch=AT_ONCE // readers).__aenter__()
            self.readers.append(self._group.create_task(_read(messages, note)))


async def _follow(changes: Subscription, note: Note) -> None:
    async for change in changes:
        note(change.event.kv.value)
        await changes.ack(change)


async def _read(messages: Consumer, note: Note) -> None:
    async for message in messages:
        note(message.value)
        await messages.ack(message)


async def main() -> None:
    async with asyncio.TaskGroup() as group:  # so that a failing consumer stops the run
        members = Members(group)
        await Race(members).run()
        for reader in members.readers:
            reader.cancel()


if __name__ == "__main__":
    asyncio.run(main())
