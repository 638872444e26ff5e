"""Measures a node's *delays*: how long its saves and applies take, and how late its peers' reports arrive."""

from collections import deque
from collections.abc import Coroutine
from typing import Any, Final, final

from raft.fitness.rule import FACTOR, POLLS_PER_PERIOD, STALLED_POLLS
from raft.runtime import Clock

WINDOW_POLLS: Final = 10 * POLLS_PER_PERIOD
REPEATS: Final = 3  # a delay counts once it has occurred this often within the window, so that a hiccup does not
BUSY_SHARE: Final = 0.1  # a process that computes for this share of the time is not starved of CPU time
ITERATIONS: Final = 3  # a request needs about this many iterations of the event loop, and suffers the delay of each
MILLISECOND: Final = 1_000_000


@final
class Stopwatch:
    """Times one kind of delay, and keeps the longest of each poll. `start` and `stop` may run in a thread."""

    def __init__(self, clock: Clock, expected_ms: int = 0) -> None:
        """Only the time beyond `expected_ms` is a delay."""
        self._clock = clock
        self._expected_ms = expected_ms
        self._started_at: int | None = None
        self._longest_ms = 0  # since the last poll
        self._unexcused = deque([0] * REPEATS, maxlen=WINDOW_POLLS)
        # This is kept for longer, or the last member to forget a trouble that all have shared would stand out.
        self._all = deque([0] * REPEATS, maxlen=WINDOW_POLLS + POLLS_PER_PERIOD)

    def start(self) -> None:
        self._started_at = self._clock()

    def stop(self) -> int:
        """Record the delay in progress, and return it."""
        delay_ms = self.running_ms()
        self._longest_ms = max(self._longest_ms, delay_ms)
        self._started_at = None
        return delay_ms

    def running_ms(self) -> int:
        """Return the delay in progress, or 0."""
        started_at = self._started_at
        if started_at is None:
            return 0
        return max(0, (self._clock() - started_at) // MILLISECOND - self._expected_ms)

    def poll(self, excused_ms: int) -> None:
        """Close a poll's interval, in which the node's load explains a delay of up to `excused_ms`."""
        delay_ms = self._longest_ms
        self._longest_ms = 0
        self._all.append(delay_ms)
        self._unexcused.append(delay_ms if delay_ms > excused_ms else 0)

    def repeated_ms(self, repeats: int = REPEATS) -> int:
        """Return the delay that counts against this node."""
        return sorted(self._unexcused)[-repeats]

    def longest_ms(self) -> int:
        """Return the delay that the peers compare theirs with. A single hiccup would hide theirs, so it soon fades."""
        second_longest = sorted(self._all)[-2]
        return max(second_longest, self.latest_ms())

    def latest_ms(self) -> int:
        """Return the longest delay within the time that a peer may lag behind."""
        return max(self.running_ms(), *list(self._all)[-STALLED_POLLS:])


@final
class LoadMeter:
    """Measures how late the polls are while the process computes. Load is no sickness, since it follows the clients."""

    def __init__(self, clock: Clock, cpu_clock: Clock, poll_ms: int) -> None:
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._poll_ms = poll_ms
        self._polled_at = clock()
        self._cpu_ns = cpu_clock()
        self._delays: deque[int] = deque(maxlen=ITERATIONS)

    def poll(self) -> int:
        """Return the longest delay that the present load explains, in milliseconds."""
        elapsed_ns = self._clock() - self._polled_at
        computed_ns = self._cpu_clock() - self._cpu_ns
        self._polled_at += elapsed_ns
        self._cpu_ns += computed_ns
        delay_ms = max(0, elapsed_ns // MILLISECOND - self._poll_ms)
        self._delays.append(delay_ms if computed_ns >= BUSY_SHARE * elapsed_ns else 0)
        return FACTOR * sum(self._delays)


@final
class SliceCounter:
    """Counts how often a coroutine lets other tasks run without waiting for anything, as `asyncio.sleep(0)` does.

    That tells a state machine that computes a large entry in slices from one that waits for a hung disk.
    """

    _work: Coroutine[Any, Any, None]

    def __init__(self) -> None:
        self.count = 0

    async def run(self, work: Coroutine[Any, Any, None]) -> None:
        self._work = work
        await self

    def __await__(self) -> Any:
        return self

    def __next__(self) -> Any:
        awaited = self._work.send(None)
        if awaited is None:
            self.count += 1
        return awaited

    def throw(self, *error: Any) -> Any:
        return self._work.throw(*error)

    def close(self) -> None:
        self._work.close()
