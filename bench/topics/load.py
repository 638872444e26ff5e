"""The topic workload for all systems, which measures publish rates and delivery latency. It needs only Python.

    PART SECONDS    one of PARTS, and the length of each of its windows
    RATE            latencies are measured at half of this rate; with 0, at half of the system's own

Prints a line of JSON. Each part has a topic of its own.
"""

import asyncio
import json
import math
import sys
import time
from collections.abc import Callable
from typing import Protocol

PARTS = ("publish", "group", "ordered", "shared", "fan")
CLIENTS = 100
EACH = 10  # concurrent publishes of a client
FAN_DELIVERIES = 40_000  # at most, for each second of a window, since consumers fall far behind in a wide fan-out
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
        self._part = sys.argv[1]
        self._seconds = float(sys.argv[2])
        self._rate = float(sys.argv[3])

    async def run(self) -> None:
        await self._system.connect(CLIENTS)
        if self._part == "fan":
            print(json.dumps({f"fan_{readers}": await self._fan(readers) for readers in FANS}))
        else:
            print(json.dumps(await self._subscribed(self._part)))

    async def _subscribed(self, part: str) -> dict[str, float]:
        """Measure the rate of a topic with one subscription, and then, except in "publish", its delivery latency."""
        system = self._system
        tally = Tally()
        await system.make(part)
        if part in ("group", "shared"):
            await system.share(GROUP if part == "group" else 1, part, tally.note)
        else:
            await (system.follow if system.is_durable else system.listen)(1, part, tally.note)
        began = time.perf_counter()
        count = await self._publish(part)
        published = time.perf_counter()
        await tally.reach(count)
        rate = count / ((time.perf_counter() if part == "group" else published) - began)
        if part == "publish":
            return {"rate": rate}
        offered = (self._rate or rate) / 2
        await tally.reach(count + await self._publish_paced(part, offered))
        waits = sorted(tally.waits)
        p50 = waits[len(waits) // 2]
        p99 = waits[len(waits) * 99 // 100]
        return {"rate": rate, "offered": offered, "p50_ms": 1000 * p50, "p99_ms": 1000 * p99}

    async def _fan(self, readers: int) -> float:
        """Return the messages delivered per second, from the first publish on."""
        topic = f"fan{readers}"
        tally = Tally()
        await self._system.make(topic)
        for reader in range(readers):
            await self._system.listen(reader % CLIENTS, topic, tally.note)
        began = time.perf_counter()
        deliveries = readers * await self._publish(topic, FAN_DELIVERIES * self._seconds / readers)
        await tally.reach(deliveries)
        return deliveries / (time.perf_counter() - began)

    async def _publish(self, topic: str, count_max: float = math.inf) -> int:
        """Publish for a window as fast as the system accepts messages, and return their number."""
        count, end = 0, time.perf_counter() + self._seconds

        async def repeat(client: int) -> None:
            nonlocal count
            while count < count_max and time.perf_counter() < end:
                count += 1
                await self._system.publish(client, topic, UNTIMED)

        await asyncio.gather(*[repeat(number % CLIENTS) for number in range(CLIENTS * EACH)])
        return count

    async def _publish_paced(self, topic: str, rate: float) -> int:
        """Publish timed messages for a window at a fixed rate, and return their number."""
        count, began = math.ceil(rate * self._seconds), time.perf_counter()
        async with asyncio.TaskGroup() as group:
            for number in range(count):
                due = began + number / rate  # latency counts from here, even if this process is late
                if due > time.perf_counter():
                    await asyncio.sleep(due - time.perf_counter())
                group.create_task(self._system.publish(number % CLIENTS, topic, repr(due).encode()))
        return count
