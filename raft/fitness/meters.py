"""Measures how long a node's saves and applies take, whether a long apply is computing, and how late messages are."""

from collections import deque
from collections.abc import Coroutine
from typing import Any, Final, NamedTuple, final

from raft.runtime import Clock
from raft.types import NodeId

RECENT: Final = 8  # the number of operations that are remembered
REPEATS: Final = 3  # a duration counts once it has occurred this often, so that a hiccup does not
DELAY_INTERVALS: Final = 50  # a delay is remembered for this many intervals between two reports
LONG_DELAY_MS: Final = 400  # such a delay counts twice, or a member would be found the later the sicker it is
BUSY_SHARE: Final = 0.2  # a process that computes for this share of the time is not starved of CPU time
MILLISECOND: Final = 1_000_000


@final
class Stopwatch:
    """Times one kind of operation. `start` and `stop` may run in a thread, one operation at a time."""

    def __init__(self, clock: Clock, memory_ms: int) -> None:
        self.last_ns = 0  # the duration of the last operation
        self._clock = clock
        self._started_at: int | None = None
        self._memory_ns = memory_ms * MILLISECOND
        self._recent = deque([(0, 0)] * RECENT, maxlen=RECENT)  # when each operation stopped, and its duration
        self._longest_ns = 0  # since the last `take_longest_ms`

    def start(self) -> None:
        self._started_at = self._clock()

    def stop(self) -> None:
        assert self._started_at is not None
        stopped_at = self._clock()
        self.last_ns = stopped_at - self._started_at
        self._recent.append((stopped_at, self.last_ns))
        self._longest_ns = max(self._longest_ns, self.last_ns)
        self._started_at = None

    def running_ms(self) -> int:
        """Return the age of the operation in progress, or 0."""
        started_at = self._started_at
        return 0 if started_at is None else (self._clock() - started_at) // MILLISECOND

    def repeated_ms(self) -> int:
        """Return the time that REPEATS recent operations have taken."""
        return sorted(self._recent_ns())[-REPEATS] // MILLISECOND

    def take_longest_ms(self) -> int:
        """Return the longest duration since the last call, including the recent operations and the one in progress."""
        longest_ns = max(self._longest_ns, *self._recent_ns())
        self._longest_ns = 0
        return max(longest_ns // MILLISECOND, self.running_ms())

    def _recent_ns(self) -> list[int]:
        """Return the durations of the last RECENT operations, with 0 for those that have expired."""
        oldest = self._clock() - self._memory_ns
        return [duration if stopped_at >= oldest else 0 for stopped_at, duration in self._recent.copy()]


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


class _Arrival(NamedTuple):
    at_ns: int
    cpu_ns: int
    delay_ms: int
    was_busy: bool  # this process was computing meanwhile


@final
class DelayMeter:
    """Measures by how much the reports of the peers miss their regular interval.

    Distance delays all reports alike, so it does not count. Lost packets and a starved or blocked process do.
    """

    def __init__(self, clock: Clock, cpu_clock: Clock, interval_ms: int) -> None:
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._interval_ms = interval_ms
        self._arrivals: dict[NodeId, deque[_Arrival]] = {}

    def arrived(self, sender: NodeId) -> None:
        now = self._clock()
        cpu = self._cpu_clock()
        arrivals = self._arrivals.setdefault(sender, deque(maxlen=DELAY_INTERVALS))
        if not arrivals:
            arrivals.append(_Arrival(now, cpu, delay_ms=0, was_busy=False))
            return
        gap = now - arrivals[-1].at_ns
        delay_ms = max(0, gap // MILLISECOND - self._interval_ms)
        was_busy = cpu - arrivals[-1].cpu_ns >= BUSY_SHARE * gap
        arrivals.append(_Arrival(now, cpu, delay_ms, was_busy))

    def repeated_ms(self) -> int:
        """Return the delay that the reports of every peer have had REPEATS times lately.

        Delays during which this process was computing do not count, since its load would follow its clients.
        """
        self._forget_old()
        return min(map(_repeated_delay, self._arrivals.values()), default=0)

    def longest_ms(self) -> int:
        """Return the longest recent delay of the most punctual peer."""
        self._forget_old()
        return min(map(_longest_delay, self._arrivals.values()), default=0)

    def _forget_old(self) -> None:
        oldest = self._clock() - DELAY_INTERVALS * self._interval_ms * MILLISECOND
        for sender, arrivals in list(self._arrivals.items()):
            while arrivals and arrivals[0].at_ns < oldest:
                arrivals.popleft()
            if not arrivals:
                del self._arrivals[sender]


def _repeated_delay(arrivals: deque[_Arrival]) -> int:
    return _repeated([arrival.delay_ms for arrival in arrivals if not arrival.was_busy])


def _longest_delay(arrivals: deque[_Arrival]) -> int:
    """A single hiccup is soon forgotten, since it would hide another member's trouble."""
    delays = [arrival.delay_ms for arrival in arrivals]
    return max(_repeated(delays), *delays[-RECENT:])


def _repeated(delays: list[int]) -> int:
    counted = delays + [delay for delay in delays if delay >= LONG_DELAY_MS]
    return sorted(counted)[-REPEATS] if len(counted) >= REPEATS else 0
