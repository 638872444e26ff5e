"""The topic workload for all systems, which measures publish rates and delivery latency. It needs only Python.

    COUNT CLIENTS EACH      messages, connections, and messages on their way on each
    RATES                   JSON, by topic: waits are measured at half of this rate; without one, of the system's own

Prints a line of JSON. Each part has a topic of its own.
"""

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Protocol

UNTIMED = b"-"
FANS = (1, 100, 1000)
GROUP = 10
AT_ONCE = 1000  # messages that a consumer group may leave unacknowledged
Note = Callable[[bytes], None]


class System(Protocol):
    """`client` is the number of a connection. Consumers are running in the background when a call returns."""

    is_durable: bool  # the system has durable subscriptions

    async def connect(self, clients: int) -> None: ...
    async def make(self, topic: str) -> None: ...
    async def publish(self, client: int, topic: str, value: bytes) -> None: ...
    async def listen(self, client: int, topic: str, note: Note) -> None:
        """Start a consumer that gets every message and tracks its own offset."""

    async def follow(self, client: int, topic: str, note: Note) -> None:
        """Start the consumer of a durable, ordered subscription with cumulative acknowledgements."""

    async def share(self, readers: int, topic: str, note: Note) -> None:
        """Start a consumer group, which acknowledges each message."""


class Tally:
    """What the consumers of a topic have received."""

    def __init__(self) -> None:
        self.waits: list[float] = []
        self._count = 0

    def note(self, value: bytes) -> None:
        self._count += 1
        if value != UNTIMED:
            self.waits.append(time.perf_counter() - float(value))

    async def reach(self, count: int) -> None:
        while self._count < count:  # noqa: ASYNC110  # cheaper than a look with each message
            await asyncio.sleep(0.005)


class Race:
    def __init__(self, system: System) -> None:
        self._system = system
        self._count, self._clients, self._each = map(int, sys.argv[1:4])
        self._rates: dict[str, float] = json.loads(sys.argv[4])

    async def run(self) -> None:
        system = self._system
        await system.connect(self._clients)
        found = await self._one_reader("ordered", system.follow if system.is_durable else system.listen)
        if system.is_durable:
            shared = await self._one_reader("shared", system.share)
            found |= {f"shared_{name}": value for name, value in shared.items()}
            found["group"] = await self._group()
        for readers in FANS:
            found[f"fan_{readers}"] = await self._fan(readers)
        print(json.dumps(found))

    async def _publish(self, topic: str, count: int) -> None:
        """Publish `count` messages as fast as the system accepts them."""
        left = iter(range(count))

        async def many(client: int) -> None:
            for _ in left:
                await self._system.publish(client, topic, UNTIMED)

        await asyncio.gather(*[many(number % self._clients) for number in range(self._clients * self._each)])

    async def _one_reader(self, topic: str, read: Callable[[int, str, Note], Awaitable[None]]) -> dict[str, float]:
        """Measure the publish rate, and then the delivery latency with half as many messages at half the rate."""
        system, tally = self._system, Tally()
        await system.make(topic)
        await read(1, topic, tally.note)
        began = time.perf_counter()
        await self._publish(topic, self._count)
        rate = self._count / (time.perf_counter() - began)
        await tally.reach(self._count)
        offered = self._rates.get(topic, rate) / 2
        began = time.perf_counter()
        async with asyncio.TaskGroup() as group:
            for number in range(self._count // 2):
                due = began + number / offered  # latency counts from here, even if this process is late
                if due > time.perf_counter():
                    await asyncio.sleep(due - time.perf_counter())
                group.create_task(system.publish(number % self._clients, topic, repr(due).encode()))
        await tally.reach(self._count + self._count // 2)
        ordered = sorted(tally.waits)
        half, most = ordered[len(ordered) // 2], ordered[len(ordered) * 99 // 100]
        return {"publish": rate, "offered": offered, "wait_p50": 1000 * half, "wait_p99": 1000 * most}

    async def _group(self) -> float:
        tally = Tally()
        await self._system.make("group")
        await self._system.share(GROUP, "group", tally.note)
        return await self._delivered("group", tally, self._count // 2, 1)

    async def _fan(self, readers: int) -> float:
        topic, tally = f"fan{readers}", Tally()
        await self._system.make(topic)
        for reader in range(readers):
            await self._system.listen(reader % self._clients, topic, tally.note)
        return await self._delivered(topic, tally, min(self._count, 10 * self._count // readers), readers)

    async def _delivered(self, topic: str, tally: Tally, count: int, copies: int) -> float:
        """Messages delivered per second, from the first publish on."""
        began = time.perf_counter()
        await self._publish(topic, count)
        await tally.reach(count * copies)
        return count * copies / (time.perf_counter() - began)
