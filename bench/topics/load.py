"""The topic workload for all systems, which measures publish rates and delivery latency. It needs only Python.

The program reads commands from its standard input, and prints the result of each. Both are lines of JSON. A command is
the name of a public method of `Race`, followed by its arguments.
"""

import asyncio
import json
import math
import sys
import time
from collections.abc import Callable
from typing import Protocol

TOPIC = "bench"
CLIENTS = 100
EACH = 10  # concurrent publishes of a client
PACED_RATE = 1000  # messages/s; near a system's limit, the latency would only show how long its queue has grown
BUSY_RATE = 3000  # about half of what NATS delivers to a consumer group on two cores
UNTIMED = b"-"
GROUP = 10
WRITERS = 40  # each appends to a stream of its own
EVENT = bytes(100)
AT_ONCE = 1000  # messages that a consumer group may leave unacknowledged
Note = Callable[[bytes], None]


class System(Protocol):
    """`client` is the number of a connection. Consumers are running in the background when a call returns."""

    async def connect(self, clients: int) -> None: ...
    async def make(self, topic: str) -> None: ...
    async def publish(self, client: int, topic: str, value: bytes) -> None: ...
    async def append(self, client: int, stream: str, event: bytes, expected: int) -> int:
        """Append an event if the stream has the expected version, and return its new version."""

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
        """Wait for this many further deliveries."""
        while self._count < count:  # noqa: ASYNC110  # cheaper than a look with each message
            await asyncio.sleep(0.005)
        self._count -= count


class Race:
    def __init__(self, system: System) -> None:
        self._system = system
        self._tally = Tally()
        self._versions = [0] * WRITERS

    async def run(self) -> None:
        await self._system.connect(CLIENTS)
        await self._system.make(TOPIC)
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, *arguments = json.loads(line)
            print(json.dumps(await getattr(self, name)(*arguments)), flush=True)

    async def subscribe(self, kind: str) -> None:
        """Start the consumers of a "group" or of an "ordered" subscription, or "none"."""
        if kind == "group":
            await self._system.share(GROUP, TOPIC, self._tally.note)
        elif kind == "ordered":
            await self._system.follow(1, TOPIC, self._tally.note)

    async def published(self, seconds: float) -> dict[str, float]:
        """Measure the messages published per second."""
        began = time.perf_counter()
        count = await self._publish(seconds)
        rate = count / (time.perf_counter() - began)
        await self._tally.reach(count)
        return {"rate": rate}

    async def delivered(self, seconds: float) -> dict[str, float]:
        """Measure the deliveries per second, from the first publish to the last delivery."""
        began = time.perf_counter()
        deliveries = await self._publish(seconds)
        await self._tally.reach(deliveries)
        return {"rate": deliveries / (time.perf_counter() - began)}

    async def appended(self, seconds: float) -> dict[str, float]:
        """Measure the appends per second, each of which expects the version that the previous one has returned."""
        count = 0
        began = time.perf_counter()

        async def repeat(writer: int) -> None:
            nonlocal count
            while time.perf_counter() < began + seconds:
                expected = self._versions[writer]
                self._versions[writer] = await self._system.append(writer, f"{TOPIC}.{writer}", EVENT, expected)
                count += 1

        await asyncio.gather(*map(repeat, range(WRITERS)))
        return {"rate": count / (time.perf_counter() - began)}

    async def latency(self, seconds: float, rate: float = PACED_RATE) -> dict[str, float]:
        """Measure the time from when a message is due until a consumer has it."""
        self._tally.waits.clear()
        await self._tally.reach(await self._publish_paced(seconds, rate))
        waits = sorted(self._tally.waits)
        return {"p50_ms": 1000 * waits[len(waits) // 2], "p99_ms": 1000 * waits[len(waits) * 99 // 100]}

    async def busy_latency(self, seconds: float) -> dict[str, float]:
        return await self.latency(seconds, BUSY_RATE)

    async def _publish(self, seconds: float) -> int:
        """Publish for a window as fast as the system accepts messages, and return their number."""
        count, end = 0, time.perf_counter() + seconds

        async def repeat(client: int) -> None:
            nonlocal count
            while time.perf_counter() < end:
                count += 1
                await self._system.publish(client, TOPIC, UNTIMED)

        await asyncio.gather(*[repeat(number % CLIENTS) for number in range(CLIENTS * EACH)])
        return count

    async def _publish_paced(self, seconds: float, rate: float) -> int:
        """Publish timed messages for a window at a fixed rate, and return their number."""
        count, began = math.ceil(rate * seconds), time.perf_counter()
        async with asyncio.TaskGroup() as group:
            for number in range(count):
                due = began + number / rate  # latency counts from here, even if this process is late
                if due > time.perf_counter():
                    await asyncio.sleep(due - time.perf_counter())
                group.create_task(self._system.publish(number % CLIENTS, TOPIC, repr(due).encode()))
        return count
