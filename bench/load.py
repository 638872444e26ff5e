"""The load generator. It checks every response, and counts failures by their reason.

A closed loop keeps a number of calls in flight, and measures throughput. An open loop starts calls at a fixed rate, and
measures latency. In an open loop, a call's latency counts from when the call was due, so a system that falls behind
cannot hide that by slowing the generator down.
"""

import asyncio
import dataclasses
import gc
import resource
import ssl
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from bench.channel import Channel, dial
from bench.cpu import cpu_seconds
from bench.histogram import Histogram

WARM_UP_SECONDS: Final = 0.5
DRAIN_SECONDS: Final = 60.0  # after this long without a response, the calls in flight count as failed
FAILURES_MAX: Final = 100  # the loop stops after this many failures, since the row is refused anyway
OPEN_LOOP_TICK: Final = 0.001
DIALS_AT_ONCE: Final = 100


@dataclass(frozen=True, slots=True)
class Operation:
    """A kind of call."""

    path: str
    message: Callable[[], bytes]
    writes: int = 0  # by how much a successful call raises the revision
    right: Callable[[bytes], bool] = bool  # validates the response; the default rejects an empty one


@dataclass(frozen=True)
class Measured:
    """The result of one window. Times are in seconds."""

    done: int
    writes: int  # including those of the warm-up; the revision must have risen by this number
    failed: dict[str, int]  # by reason
    seconds: float
    histogram: Histogram
    server_cpu: float  # of all members together
    generator_cpu: float


class Window:
    """Measures latencies and CPU time from its creation until `close`."""

    def __init__(self, pids: list[int]) -> None:
        gc.collect()
        gc.freeze()  # so that the garbage collector skips all existing objects during the window
        self._pids = pids
        self.histogram = Histogram()
        self._server = cpu_seconds(pids)
        self._own = time.process_time()
        self._began = time.perf_counter()

    def close(self, writes: int, failed: Counter[str]) -> Measured:
        seconds = time.perf_counter() - self._began
        server = cpu_seconds(self._pids) - self._server
        own = time.process_time() - self._own
        done = self.histogram.count
        return Measured(done, writes, dict(failed), seconds, self.histogram, server, own)


class Load:
    """Sends operations over connections. Make a new one for each run."""

    def __init__(self, connections: list[Channel], pick: Callable[[], Operation], pids: list[int]) -> None:
        self._connections = connections
        self._pick = pick
        self._pids = pids
        self.failed: Counter[str] = Counter()
        self.writes = 0
        self.answered = 0
        self._record = Histogram().record
        self._open = 0
        self._left: int | None = None  # calls still to start; None: no limit
        self._ended = asyncio.Event()

    async def closed(self, in_flight: int, seconds: float, warm_up: float = WARM_UP_SECONDS) -> Measured:
        """Keep `in_flight` calls in flight for `seconds`."""
        self._begin(in_flight)
        await self._until(warm_up)
        await self._until_answered(in_flight)
        window = self._window()
        answered = self.answered
        await self._until(seconds)
        await self._until_answered(answered + 1)  # a stall makes the window longer, and not empty
        measured = window.close(0, self.failed)
        self._record = Histogram().record
        await self._drain()
        return dataclasses.replace(measured, writes=self.writes, failed=dict(self.failed))

    async def counted(self, in_flight: int, count: int) -> Measured:
        """Keep `in_flight` calls in flight until `count` calls have finished."""
        window = self._window()
        self._left = count
        self._begin(min(in_flight, count))
        answered = -1
        while self._open and self.answered > answered:
            answered = self.answered
            await self._until(DRAIN_SECONDS)
        if self._open:
            self.failed["no answer"] += self._open
        return window.close(self.writes, self.failed)

    async def paced(self, rate: float, seconds: float) -> Measured:
        """Start `rate` calls per second, without waiting for responses."""
        window = self._window()
        began = time.perf_counter()
        number = 0
        last = int(rate * seconds)
        while number < last and sum(self.failed.values()) < FAILURES_MAX:
            due = min(last, int((time.perf_counter() - began) * rate) + 1)
            while number < due:
                connection = self._connections[number % len(self._connections)]
                _Slot(self, connection, once=True).send(began + number / rate)
                number += 1
            await asyncio.sleep(OPEN_LOOP_TICK)
        await self._drain()
        return window.close(self.writes, self.failed)

    def _window(self) -> Window:
        window = Window(self._pids)
        self._record = window.histogram.record
        return window

    def _begin(self, in_flight: int) -> None:
        for number in range(in_flight):
            _Slot(self, self._connections[number % len(self._connections)]).send()

    async def _until(self, seconds: float) -> None:
        """Wait for `seconds`, or until the run has stopped."""
        try:
            await asyncio.wait_for(self._ended.wait(), seconds)
        except TimeoutError:
            return

    async def _until_answered(self, count: int) -> None:
        """Wait until `count` responses have arrived in all. Polling is cheaper than an event per response."""
        deadline = time.perf_counter() + DRAIN_SECONDS
        while self.answered < count and not self._ended.is_set() and time.perf_counter() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(OPEN_LOOP_TICK)

    async def _drain(self) -> None:
        self._left = 0
        if self._open:
            try:
                await asyncio.wait_for(self._ended.wait(), DRAIN_SECONDS)
            except TimeoutError:
                self.failed["no answer"] += self._open

    def next(self) -> Operation | None:
        """The next operation, or None when the run is over."""
        if self._left is not None:
            if self._left <= 0:
                return None
            self._left -= 1
        self._open += 1
        return self._pick()

    def finished(self, operation: Operation, seconds: float, status: int, response: bytes) -> None:
        self._open -= 1
        self.answered += 1
        if status == 0 and operation.right(response):
            self.writes += operation.writes
            self._record(seconds)
        else:
            self.failed["a wrong answer" if status == 0 else f"gRPC status {status}"] += 1
            if sum(self.failed.values()) >= FAILURES_MAX:
                self._left = 0

    def check_ended(self) -> None:
        if self._open == 0 and self._left is not None and self._left <= 0:
            self._ended.set()


class _Slot:
    """Makes one call after another on a connection."""

    __slots__ = ("_began", "_connection", "_load", "_once", "_operation")

    def __init__(self, load: Load, connection: Channel, *, once: bool = False) -> None:
        self._load = load
        self._connection = connection
        self._once = once

    def send(self, began: float | None = None) -> None:
        operation = self._load.next()
        if operation is None:
            self._load.check_ended()
            return
        self._operation = operation
        message = operation.message()
        self._began = time.perf_counter() if began is None else began
        self._connection.call(operation.path, message, self._answered)

    def _answered(self, status: int, response: bytes) -> None:
        self._load.finished(self._operation, time.perf_counter() - self._began, status, response)
        if self._once:
            self._load.check_ended()
        else:
            self.send()


async def connect(urls: list[str], count: int, context: ssl.SSLContext | None = None) -> list[Channel]:
    """Opens `count` connections to these URLs in turn."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < count + 1000:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, count + 1000), hard))
    found: list[Channel] = []
    for start in range(0, count, DIALS_AT_ONCE):
        numbers = range(start, min(count, start + DIALS_AT_ONCE))
        found += await asyncio.gather(*[dial(urls[number % len(urls)], context) for number in numbers])
    return found


async def disconnect(connections: list[Channel]) -> None:
    await asyncio.gather(*[connection.close() for connection in connections])
